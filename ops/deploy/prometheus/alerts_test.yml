# promtool test rules alerts_test.yml
#
# Each test supplies the series of one fault scenario and lists every alert that must fire.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a healthy cluster fires no alerts
    interval: 15s
    input_series:
      - {series: 'up{job="evoring-coordinator", instance="a"}', values: 1x80}
      - {series: 'up{job="evoring-coordinator", instance="b"}', values: 1x80}
      - {series: 'up{job="evoring-coordinator", instance="c"}', values: 1x80}
      - {series: 'up{job="evoring-worker", instance="w"}', values: 1x80}
      - {series: 'evoring_coordinator_is_leader{job="evoring-coordinator", instance="a"}', values: 1x80}
      - {series: 'evoring_coordinator_is_leader{job="evoring-coordinator", instance="b"}', values: 0x80}
      - {series: 'evoring_coordinator_disk_available_bytes{job="evoring-coordinator", instance="a"}', values: 1e10-1000x80}
      - {series: 'evoring_coordinator_applied_index{job="evoring-coordinator", instance="a"}', values: 0+100x80}
      - {series: 'evoring_coordinator_applied_index{job="evoring-coordinator", instance="b"}', values: 0+99x80}
      - {series: 'evoring_coordinator_jobs_completed_total{job="evoring-coordinator", instance="a", status="finished"}', values: 0+1x80}
      - {series: 'evoring_coordinator_jobs_completed_total{job="evoring-coordinator", instance="a", status="failed"}', values: 0x80}
      - {series: 'evoring_coordinator_oldest_pending_job_reason{job="evoring-coordinator", instance="a", reason="slots_busy"}', values: 1x80}
      - {series: 'evoring_coordinator_slots{job="evoring-coordinator", instance="a", state="idle"}', values: 0x80}
      - {series: 'evoring_coordinator_slots{job="evoring-coordinator", instance="a", state="rank"}', values: 2x80}
      - {series: 'evoring_coordinator_job_progress{job="evoring-coordinator", instance="a", job_id="1", stage="training", metric="done"}', values: 0+5x80}
      - {series: 'evoring_worker_connected{job="evoring-worker", instance="w"}', values: 1x80}
      - {series: 'evoring_worker_slots{job="evoring-worker", instance="w"}', values: 2x80}
      - {series: 'evoring_worker_slots_ready{job="evoring-worker", instance="w"}', values: 2x80}
      - {series: 'evoring_worker_items_succeeded_total{job="evoring-worker", instance="w"}', values: 0+100x80}
      - {series: 'evoring_worker_items_failed_total{job="evoring-worker", instance="w"}', values: 0+1x80}
      - {series: 'evoring_worker_certificate_expiration_timestamp_seconds{job="evoring-worker", instance="w"}', values: 1296000x80}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 19m, exp_samples: []}

  - name: two of three coordinators are down and the third has stepped down
    interval: 15s
    input_series:
      - {series: 'up{job="evoring-coordinator", instance="a"}', values: 1x20}
      - {series: 'up{job="evoring-coordinator", instance="b"}', values: 1x8 0x12}
      - {series: 'up{job="evoring-coordinator", instance="c"}', values: 1x12 0x8}
      - {series: 'evoring_coordinator_is_leader{job="evoring-coordinator", instance="a"}', values: 1x12 0x8}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 2m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 165s
        exp_samples:
          - {labels: '{alertname="EvoringCoordinatorDown"}', value: 1}
          - {labels: '{alertname="EvoringMajorityAtRisk"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="EvoringCoordinatorDown"}', value: 2}
          - {labels: '{alertname="EvoringMajorityAtRisk"}', value: 1}
          - {labels: '{alertname="EvoringNoLeader"}', value: 1}

  - name: a lagging coordinator with a full, slow disk and an incompatible build, during repeated elections
    interval: 15s
    input_series:
      - {series: 'evoring_coordinator_is_leader{job="evoring-coordinator", instance="a"}', values: 1x80}
      - {series: 'evoring_coordinator_is_read_only{job="evoring-coordinator", instance="b"}', values: 1x80}
      - {series: 'evoring_coordinator_disk_available_bytes{job="evoring-coordinator", instance="b"}', values: 1e9-10000000x80}
      - {series: 'evoring_coordinator_applied_index{job="evoring-coordinator", instance="a"}', values: 20000x80}
      - {series: 'evoring_coordinator_applied_index{job="evoring-coordinator", instance="b"}', values: 5x80}
      - {series: 'evoring_coordinator_leader_changes_total{job="evoring-coordinator", instance="a"}', values: 0+1x80}
      - {series: 'evoring_coordinator_peer_messages_rejected_total{job="evoring-coordinator", instance="a"}', values: 0+1x80}
      - {series: 'evoring_coordinator_log_write_duration_seconds_bucket{job="evoring-coordinator", instance="b", le="0.2"}', values: 0x80}
      - {series: 'evoring_coordinator_log_write_duration_seconds_bucket{job="evoring-coordinator", instance="b", le="0.5"}', values: 0+1x80}
      - {series: 'evoring_coordinator_log_write_duration_seconds_bucket{job="evoring-coordinator", instance="b", le="+Inf"}', values: 0+1x80}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EvoringReadOnly"}', value: 1}
          - {labels: '{alertname="EvoringDiskFillingUp"}', value: 1}
          - {labels: '{alertname="EvoringFollowerBehind"}', value: 1}
          - {labels: '{alertname="EvoringLeaderChanges"}', value: 1}
          - {labels: '{alertname="EvoringLogSlow"}', value: 1}
          - {labels: '{alertname="EvoringPeerRejected"}', value: 1}

  - name: one worker is down and another has multiple faults
    interval: 15s
    input_series:
      - {series: 'evoring_coordinator_is_leader{job="evoring-coordinator", instance="a"}', values: 1x80}
      - {series: 'up{job="evoring-worker", instance="gone"}', values: 0x80}
      - {series: 'up{job="evoring-worker", instance="w"}', values: 1x80}
      - {series: 'evoring_worker_connected{job="evoring-worker", instance="w"}', values: 0x80}
      - {series: 'evoring_worker_slots{job="evoring-worker", instance="w"}', values: 2x80}
      - {series: 'evoring_worker_slots_ready{job="evoring-worker", instance="w"}', values: 1x80}
      - {series: 'evoring_worker_executor_exits_total{job="evoring-worker", instance="w"}', values: 0+1x80}
      - {series: 'evoring_worker_items_succeeded_total{job="evoring-worker", instance="w"}', values: 0+10x80}
      - {series: 'evoring_worker_items_failed_total{job="evoring-worker", instance="w"}', values: 0+1x80}
      - {series: 'evoring_worker_unacknowledged_reports{job="evoring-worker", instance="w"}', values: 101x80}
      - {series: 'evoring_worker_certificate_expiration_timestamp_seconds{job="evoring-worker", instance="w"}', values: 640000x80}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="EvoringWorkerDown"}', value: 1}
          - {labels: '{alertname="EvoringWorkerDisconnected"}', value: 1}
          - {labels: '{alertname="EvoringSlotsNotReady"}', value: 1}
          - {labels: '{alertname="EvoringExecutorCrashLooping"}', value: 1}
          - {labels: '{alertname="EvoringHighItemFailureRate"}', value: 1}
          - {labels: '{alertname="EvoringReportBacklog"}', value: 1}
          - {labels: '{alertname="EvoringCertificateExpiring"}', value: 1}

  - name: an unschedulable job, a stalled training job and a failed job
    interval: 15s
    input_series:
      - {series: 'evoring_coordinator_is_leader{job="evoring-coordinator", instance="a"}', values: 1x80}
      - {series: 'evoring_coordinator_oldest_pending_job_reason{job="evoring-coordinator", instance="a", reason="insufficient_slots"}', values: 1x80}
      - {series: 'evoring_coordinator_slots{job="evoring-coordinator", instance="a", state="idle"}', values: 1x80}
      - {series: 'evoring_coordinator_slots{job="evoring-coordinator", instance="a", state="rank"}', values: 1x80}
      - {series: 'evoring_coordinator_job_progress{job="evoring-coordinator", instance="a", job_id="1", stage="training the network", metric="done"}', values: 7x80}
      - {series: 'evoring_coordinator_jobs_completed_total{job="evoring-coordinator", instance="a", status="failed"}', values: 0x50 1x30}
      - {series: 'evoring_coordinator_jobs_completed_total{job="evoring-coordinator", instance="b", status="failed"}', values: 0x50 1x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="EvoringJobUnschedulable"}', value: 1}
          - {labels: '{alertname="EvoringTrainingStalled"}', value: 1}
          - {labels: '{alertname="EvoringJobFailed"}', value: 1}

  - name: Prometheus was down for a day, during which jobs failed and a worker joined
    interval: 15s
    input_series:
      - {series: 'up{job="evoring-coordinator", instance="a"}', values: 1x20 _x5760 1x20}
      - {series: 'up{job="evoring-worker", instance="w"}', values: 1x20 _x5760 1x20}
      - {series: 'evoring_coordinator_is_leader{job="evoring-coordinator", instance="a"}', values: 1x20 _x5760 1x20}
      - {series: 'evoring_coordinator_disk_available_bytes{job="evoring-coordinator", instance="a"}', values: 1e11x20 _x5760 1e10x20}
      - {series: 'evoring_coordinator_jobs_completed_total{job="evoring-coordinator", instance="a", status="failed"}', values: 1x20 _x5760 9x20}
      - {series: 'evoring_coordinator_leader_changes_total{job="evoring-coordinator", instance="a"}', values: 1x20 _x5760 30x20}
      - {series: 'evoring_worker_connected{job="evoring-worker", instance="w"}', values: 1x20 _x5760 1x20}
      - {series: 'evoring_worker_executor_exits_total{job="evoring-worker", instance="w"}', values: 0x20 _x5760 8x20}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 1d5m45s, exp_samples: []}
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 1d9m, exp_samples: []}
