# A complete local cluster with dashboards: `docker compose up`. See docs/deploy.md.
#
#   jobs        docker compose exec coordinator1 evoring submit /examples/machines.toml --follow
#               or from the host, after `evoring login` (docs/deploy.md)
#   web UI      http://localhost:8080
#   dashboards  http://localhost:3000
#   alerts      http://localhost:9090/alerts
#   workers     docker compose up --scale worker=4

x-process: &process
  init: true
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s

x-coordinator: &coordinator
  <<: *process
  image: ${EVORING_COORDINATOR_IMAGE:-evoring-coordinator}
  build: &build
    context: .
    dockerfile: ops/deploy/images/Dockerfile
    target: coordinator
    args: {BUILD: "${BUILD:-rust:1-bookworm}", BASE: "${BASE:-debian:12-slim}"}
  healthcheck: &healthcheck
    test: [CMD, evoring, health]
    interval: 5s
    timeout: 5s
    retries: 6

services:
  # coordinator1 bootstraps the cluster, which then tolerates the loss of any one coordinator. Each is reachable
  # from the host under the same name and port.
  coordinator1:
    <<: *coordinator
    command: init --no-worker --name coordinator1 --address coordinator1.localhost:${EVORING_PORTS:-740}1 --http 0.0.0.0:9464 --tokens /tokens --logs
    volumes:
      - coordinator1:/data
      - coordinator-token:/tokens/coordinator
      - worker-token:/tokens/worker
      - submitter-token:/tokens/submitter
      - viewer-token:/tokens/viewer
      - ./examples:/examples:ro
    ports: ["127.0.0.1:${EVORING_PORTS:-740}1:${EVORING_PORTS:-740}1/udp"]
    networks: {default: {aliases: [coordinator1.localhost]}}
  coordinator2:
    <<: *coordinator
    command: join coordinator1.localhost:${EVORING_PORTS:-740}1 --coordinator --no-worker --name coordinator2 --address coordinator2.localhost:${EVORING_PORTS:-740}2 --token /tokens/coordinator/token --http 0.0.0.0:9464 --logs
    volumes: [coordinator2:/data, coordinator-token:/tokens/coordinator:ro, ./examples:/examples:ro]
    ports: ["127.0.0.1:${EVORING_PORTS:-740}2:${EVORING_PORTS:-740}2/udp"]
    networks: {default: {aliases: [coordinator2.localhost]}}
  coordinator3:
    <<: *coordinator
    command: join coordinator1.localhost:${EVORING_PORTS:-740}1 --coordinator --no-worker --name coordinator3 --address coordinator3.localhost:${EVORING_PORTS:-740}3 --token /tokens/coordinator/token --http 0.0.0.0:9464 --logs
    volumes: [coordinator3:/data, coordinator-token:/tokens/coordinator:ro, ./examples:/examples:ro]
    ports: ["127.0.0.1:${EVORING_PORTS:-740}3:${EVORING_PORTS:-740}3/udp"]
    networks: {default: {aliases: [coordinator3.localhost]}}

  worker:
    <<: *process
    image: ${EVORING_WORKER_IMAGE:-evoring-worker}
    build:
      <<: *build
      target: worker
    command: join coordinator1.localhost:${EVORING_PORTS:-740}1 --token /tokens/worker/token --slots ${EVORING_SLOTS:-1} --http 0.0.0.0:9464 --logs
    healthcheck: *healthcheck
    # Ranks on the same host all-reduce their gradients through shared memory.
    shm_size: 1gb
    volumes: [worker-token:/tokens/worker:ro]

  # Read-only and unauthenticated.
  web:
    <<: *process
    image: ${EVORING_COORDINATOR_IMAGE:-evoring-coordinator}
    entrypoint: [sh, -c]
    command:
      - evoring jobs > /dev/null 2>&1 || evoring login coordinator1.localhost:${EVORING_PORTS:-740}1 --role viewer --name web --token /tokens/viewer/token;
        exec evoring ui --http 0.0.0.0:8080 --no-browser
    # Scratch space for result archives.
    environment: {TMPDIR: /data}
    ports: ["127.0.0.1:${WEB_PORT:-8080}:8080"]
    volumes: [viewer-token:/tokens/viewer:ro]

  prometheus:
    <<: *process
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    command: --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus --storage.tsdb.retention.time=30d
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    volumes: [./ops/deploy/prometheus:/etc/prometheus:ro, prometheus:/prometheus]
  grafana:
    <<: *process
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    # Anonymous read-only access. Login is disabled, so no password is needed.
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/dashboards/cluster.json
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ./ops/deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./ops/deploy/grafana/dashboards:/etc/dashboards:ro
      - grafana:/var/lib/grafana

volumes:
  coordinator1: {}
  coordinator2: {}
  coordinator3: {}
  coordinator-token: {}
  worker-token: {}
  submitter-token: {}
  viewer-token: {}
  prometheus: {}
  grafana: {}
