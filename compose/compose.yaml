# Three nodes with their own credentials, Prometheus to monitor them, and a container for trying commands:
#   docker compose -f compose/compose.yaml up -d --wait
#   docker compose -f compose/compose.yaml run --rm shell status
# Members are known by name. Any of them may be recreated, and may get another address.
# n4 and n5 start when they are asked for, in place of one that will not come back (docs/operate/deployment.md).
name: tiercluster

x-settings: &settings
  TIERCLUSTER_LISTEN: 0.0.0.0:7701
  TIERCLUSTER_DIRECT: 0.0.0.0:7601
  TIERCLUSTER_HTTP: 0.0.0.0:7901
  TIERCLUSTER_HOST: docker  # not the container's name: all of them share one machine
  TIERCLUSTER_CREDENTIALS: /credentials
  TIERCLUSTER_JOIN: cluster:7701
  TIERCLUSTER_STAY_AFTER_STOP: "true"  # or the restart would undo `tiercluster stop`

x-first: &first  # they begin the cluster; who votes later on is up to `tiercluster voter`
  <<: *settings
  TIERCLUSTER_PEERS: n1=n1:7801,n2=n2:7801,n3=n3:7801

x-image: &image
  image: tiercluster:dev
  pull_policy: never  # the service `credentials` builds it

x-node: &node
  <<: *image
  init: true
  mem_limit: 512m  # for the default tiers; at least 235 MiB + 1.15 x (hot + warm)
  restart: unless-stopped  # also after a reboot
  read_only: true
  tmpfs: ["/tmp"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 15m  # until others have what this node had
  depends_on:
    credentials:
      condition: service_completed_successfully

x-networks: &any  # one name for all of them, as a later one does not know who will be there
  default:
    aliases: [cluster]

services:
  credentials:
    image: tiercluster:dev
    build:  # only here: services that build the same image in parallel make `up` fail
      context: ..
      dockerfile: compose/Dockerfile
      args:
        BASE: ${BASE:-python:3.15-slim}
        PIP_FLAGS: ${PIP_FLAGS:-}
    command: ["keygen", "--out", "/credentials", "--node", "n1", "--node", "n2", "--node", "n3", "--client", "app"]
    healthcheck:
      disable: true
    volumes: ["credentials:/credentials"]
    network_mode: none

  n1:
    <<: *node
    environment:
      <<: *first
      TIERCLUSTER_ID: n1
      TIERCLUSTER_ADVERTISE: n1:7701
    volumes: ["n1:/data", "credentials:/credentials:ro"]
    networks: *any

  n2:
    <<: *node
    environment:
      <<: *first
      TIERCLUSTER_ID: n2
      TIERCLUSTER_ADVERTISE: n2:7701
    volumes: ["n2:/data", "credentials:/credentials:ro"]
    networks: *any

  n3:
    <<: *node
    environment:
      <<: *first
      TIERCLUSTER_ID: n3
      TIERCLUSTER_ADVERTISE: n3:7701
    volumes: ["n3:/data", "credentials:/credentials:ro"]
    networks: *any

  n4:
    <<: *node
    profiles: ["more"]
    environment:
      <<: *settings
      TIERCLUSTER_ID: n4
      TIERCLUSTER_ADVERTISE: n4:7701
    volumes: ["n4:/data", "credentials:/credentials:ro"]
    networks: *any

  n5:
    <<: *node
    profiles: ["more"]
    environment:
      <<: *settings
      TIERCLUSTER_ID: n5
      TIERCLUSTER_ADVERTISE: n5:7701
    volumes: ["n5:/data", "credentials:/credentials:ro"]
    networks: *any

  shell:
    <<: *image
    profiles: ["shell"]
    healthcheck:
      disable: true
    environment:
      TIERCLUSTER_CLUSTER: n1:7701,n2:7701,n3:7701
      TIERCLUSTER_CREDENTIALS: /credentials
    volumes: ["credentials:/credentials:ro"]

  prometheus:
    image: prom/prometheus:v2.53.0
    profiles: ["watch"]
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yaml:/etc/prometheus/alerts.yaml:ro
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    image: grafana/grafana:11.1.0
    profiles: ["watch"]
    volumes: ["./grafana:/etc/grafana/provisioning:ro"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/tiercluster.json
    ports: ["127.0.0.1:3000:3000"]

volumes:
  credentials: {}
  n1: {}
  n2: {}
  n3: {}
  n4: {}
  n5: {}
