# docs/alerts.md has a runbook for each alert.
groups:
  - name: evoring
    rules:
      - alert: EvoringNoLeader
        expr: max by (job) (evoring_coordinator_is_leader) == 0 or absent(evoring_coordinator_is_leader)
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "The cluster has no leader. No new work is scheduled; running work continues."}
      - alert: EvoringMajorityAtRisk
        expr: >-
          sum by (job) (up{job="evoring-coordinator"}) <= floor(count by (job) (up{job="evoring-coordinator"}) / 2) + 1
          and sum by (job) (up{job="evoring-coordinator"}) < count by (job) (up{job="evoring-coordinator"})
        for: 15s
        labels: {severity: critical}
        annotations: {summary: "Losing one more coordinator would break the quorum."}
      - alert: EvoringCoordinatorDown
        expr: up{job="evoring-coordinator"} == 0
        for: 15s
        labels: {severity: warning}
        annotations: {summary: "Coordinator {{ $labels.instance }} is unreachable."}
      - alert: EvoringReadOnly
        expr: evoring_coordinator_is_read_only == 1
        for: 10s
        labels: {severity: critical}
        annotations: {summary: "Coordinator {{ $labels.instance }} is read-only: its disk is full or has failed."}
      - alert: EvoringDiskFillingUp
        expr: evoring_coordinator_disk_available_bytes >= 0 and predict_linear(evoring_coordinator_disk_available_bytes[30m], 4 * 3600) < 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The disk of coordinator {{ $labels.instance }} is predicted to fill within four hours."}
      - alert: EvoringLeaderChanges
        expr: max by (job) (increase(evoring_coordinator_leader_changes_total[15m])) > 8
        labels: {severity: warning}
        annotations: {summary: "More than 8 leader changes in 15 minutes."}
      - alert: EvoringLogSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(evoring_coordinator_log_write_duration_seconds_bucket[5m]))) > 0.2
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The p99 log write latency of coordinator {{ $labels.instance }} is above 200 ms."}
      - alert: EvoringFollowerBehind
        expr: max by (job) (evoring_coordinator_applied_index) - on (job) group_right () evoring_coordinator_applied_index > 10000
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Coordinator {{ $labels.instance }} lags by more than 10,000 log entries."}
      - alert: EvoringPeerRejected
        expr: increase(evoring_coordinator_peer_messages_rejected_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Coordinator {{ $labels.instance }} is rejecting messages from a peer."}
      - alert: EvoringWorkerDown
        expr: up{job="evoring-worker"} == 0
        for: 30s
        labels: {severity: warning}
        annotations: {summary: "Worker {{ $labels.instance }} is unreachable. If it was stopped on purpose, this alert resolves by itself."}
      - alert: EvoringWorkerDisconnected
        expr: evoring_worker_connected == 0
        for: 15s
        labels: {severity: warning}
        annotations: {summary: "Worker {{ $labels.instance }} is running but not connected to the leader."}
      - alert: EvoringSlotsNotReady
        expr: evoring_worker_slots_ready < evoring_worker_slots
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Worker {{ $labels.instance }} has slots without an executor."}
      - alert: EvoringExecutorCrashLooping
        expr: increase(evoring_worker_executor_exits_total[10m]) > 3
        labels: {severity: warning}
        annotations: {summary: "Executors on worker {{ $labels.instance }} exited more than 3 times in 10 minutes."}
      - alert: EvoringHighItemFailureRate
        expr: >-
          rate(evoring_worker_items_failed_total[5m])
          > 0.05 * (rate(evoring_worker_items_succeeded_total[5m]) + rate(evoring_worker_items_failed_total[5m]))
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "More than 5% of the items on worker {{ $labels.instance }} are failing."}
      - alert: EvoringReportBacklog
        expr: min_over_time(evoring_worker_unacknowledged_reports[1m]) > 100
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "Worker {{ $labels.instance }} has a backlog of reports that the leader has not acknowledged."}
      - alert: EvoringCertificateExpiring
        expr: evoring_worker_certificate_expiration_timestamp_seconds - time() < 7.5 * 24 * 3600
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "The certificate of worker {{ $labels.instance }} was not renewed and expires in {{ $value | humanizeDuration }}."}
      - alert: EvoringJobUnschedulable
        expr: >-
          max by (job, reason) (evoring_coordinator_oldest_pending_job_reason{reason!="slots_busy"}) == 1
          and on (job) sum by (job) (evoring_coordinator_slots{state="idle"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "A job is pending although slots are idle: {{ $labels.reason }}."}
      - alert: EvoringTrainingStalled
        expr: >-
          max by (job, job_id, stage) (changes(evoring_coordinator_job_progress{metric="done", stage!~"generation|evaluation"}[1m])) == 0
          and on (job) sum by (job) (evoring_coordinator_slots{state="rank"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Job {{ $labels.job_id }} holds slots but has not completed a training step for 5 minutes."}
      - alert: EvoringJobFailed
        expr: max by (job) (increase(evoring_coordinator_jobs_completed_total{status="failed"}[5m])) > 0
        labels: {severity: info}
        annotations: {summary: "A job failed."}
