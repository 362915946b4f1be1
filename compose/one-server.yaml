# One server that other machines reach (docs/share/one-server.md). SERVER is its name or address for them:
#   export SERVER=cache.example.com COMPOSE_FILE=compose/one-server.yaml
#   docker compose up -d --wait
#   docker compose run --rm keygen --client team --token
# The last command prints the token for TIERCLUSTER_CREDENTIALS. Run it with another name to add a colleague.
# For other commands: `docker compose run --rm shell status`.
# To grow to three nodes, get the directory for the guide with `docker compose cp server:/credentials .`
name: tiercluster-server

x-image: &image
  image: tiercluster:dev
  pull_policy: never  # the service `keygen` builds it

services:
  keygen:
    image: tiercluster:dev
    build:  # only here: services that build the same image in parallel make `up` fail
      context: ..
      dockerfile: compose/Dockerfile
      args:
        BASE: ${BASE:-python:3.15-slim}
        PIP_FLAGS: ${PIP_FLAGS:-}
    entrypoint: ["tiercluster", "keygen", "--out", "/credentials"]
    command: ["--client", "team"]  # not --token: a container's output is logged
    healthcheck:
      disable: true
    volumes: ["credentials:/credentials"]
    network_mode: none

  server:
    <<: *image
    init: true
    restart: unless-stopped
    read_only: true
    tmpfs: ["/tmp"]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 1g  # raise it with the tiers: 235 MiB + 1.15 x (hot + warm), at least
    stop_grace_period: 15m  # until it has saved its memory, or handed its values to later nodes
    depends_on:
      keygen:
        condition: service_completed_successfully
    environment:
      TIERCLUSTER_LISTEN: 0.0.0.0:7701
      TIERCLUSTER_ADVERTISE: ${SERVER:?set SERVER to the name or address of this machine}:7701
      TIERCLUSTER_DIRECT: 0.0.0.0:7601
      TIERCLUSTER_HTTP: 0.0.0.0:7901
      TIERCLUSTER_HOST: server  # not the container's name, which changes
      TIERCLUSTER_CREDENTIALS: /credentials
      TIERCLUSTER_STAY_AFTER_STOP: "true"  # or the restart would undo `tiercluster stop`
      TIERCLUSTER_HOT: 256MiB
      TIERCLUSTER_WARM: 256MiB
      # TIERCLUSTER_COLD: 500GB  # by default a quarter of the free space, up to 16 GiB
    ports:
      - "7701:7701"  # clients and nodes
      - "7601:7601"  # optional: makes them faster
      - "7801:7801"  # optional: Raft, for growing to three nodes
      - "127.0.0.1:7901:7901"  # the dashboard, which has no authentication
    volumes: ["data:/data", "credentials:/credentials:ro"]

  shell:
    <<: *image
    profiles: ["shell"]
    healthcheck:
      disable: true
    environment:
      TIERCLUSTER_CLUSTER: server:7701
      TIERCLUSTER_CREDENTIALS: /credentials
    volumes: ["credentials:/credentials:ro"]

volumes:
  credentials: {}
  data: {}
