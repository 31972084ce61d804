# Three nodes on one machine, with Prometheus and Grafana:
#
#   docker compose --file deploy/compose.yaml up --detach
#   docker compose --file deploy/compose.yaml exec n1 kvorum user passwd admin
#
# The cluster dashboard is at https://127.0.0.1:7400/, Prometheus at :9090, Grafana at :3000.

name: kvorum

x-kvorum: &kvorum
  image: kvorum:0.10
  pull_policy: never # the service `certificates` builds the image, and the others wait for it
  environment:
    KVORUM_INITIAL_CLUSTER: n1=n1:7400,n2=n2:7400,n3=n3:7400
    KVORUM_TLS_CA: /tls/ca.pem
    KVORUM_TLS_CLIENT_CERTIFICATES: optional # browsers log in with a password
    KVORUM_QUEUE_METRICS_USERS: prometheus
    # For `docker compose exec n1 kvorum ...`. The nodes override the certificate with flags below.
    KVORUM_ENDPOINTS: n1:7400,n2:7400,n3:7400
    KVORUM_TLS_CERTIFICATE: /tls/admin.pem
    KVORUM_TLS_KEY: /tls/admin.key
  read_only: true
  tmpfs: /tmp
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *kvorum
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    certificates: {condition: service_completed_successfully}

services:
  # Each `up` renews the certificates. The nodes reload them without a restart.
  certificates:
    <<: *kvorum
    # Only one service builds: parallel builds of one tag fail with "image already exists".
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    entrypoint: [sh, -euc]
    command:
      - |
        test -e ca.key || kvorum cert ca --directory .
        for node in n1 n2 n3; do kvorum cert node $$node --host $$node --directory . --force; done
        for user in admin prometheus; do kvorum cert client $$user --directory . --force; done
        # Prometheus runs as another user.
        chmod a+x . && chmod a+r prometheus.key
    volumes: ["tls:/var/lib/kvorum"]

  # Copies the CA's certificate to the volume `ca`. Applications mount that volume, because `tls`
  # holds private keys.
  ca:
    <<: *kvorum
    entrypoint: [sh, -euc]
    command: ["cp /tls/ca.pem . && chmod a+x ."]
    volumes: ["ca:/var/lib/kvorum", "tls:/tls:ro"]
    depends_on:
      certificates: {condition: service_completed_successfully}

  # Enables auth: admin has full access, prometheus can read metrics, and others have no access.
  users:
    <<: *kvorum
    entrypoint: [sh, -euc]
    command:
      - |
        if kvorum --output json user list | grep -q '"enabled": true'; then exit; fi
        kvorum user list | grep -q prometheus ||
          kvorum user add prometheus --capability status --certificate
        kvorum auth enable --admin admin
    volumes: ["tls:/tls:ro"]
    restart: on-failure
    depends_on: [n1, n2, n3]

  n1:
    <<: *node
    command: [--name, n1, --tls-certificate, /tls/n1.pem, --tls-key, /tls/n1.key]
    volumes: ["n1:/var/lib/kvorum", "tls:/tls:ro"]
    ports: ["127.0.0.1:7400:7400"]
  n2:
    <<: *node
    command: [--name, n2, --tls-certificate, /tls/n2.pem, --tls-key, /tls/n2.key]
    volumes: ["n2:/var/lib/kvorum", "tls:/tls:ro"]
  n3:
    <<: *node
    command: [--name, n3, --tls-certificate, /tls/n3.pem, --tls-key, /tls/n3.key]
    volumes: ["n3:/var/lib/kvorum", "tls:/tls:ro"]

  prometheus:
    image: prom/prometheus:v3.5.0
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - tls:/tls:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]
    restart: unless-stopped
    depends_on:
      certificates: {condition: service_completed_successfully}

  grafana:
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/kvorum/kvorum.json
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/kvorum.json:/etc/grafana/kvorum/kvorum.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]
    restart: unless-stopped

volumes:
  ca:
  n1:
  n2:
  n3:
  prometheus:
  grafana:
  tls:
