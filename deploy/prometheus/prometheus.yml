# Scrapes the three nodes of ../compose.yaml. For another cluster, change the targets. Use one job
# per cluster, with a name that starts with kvorum.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - kvorum.rules.yml

scrape_configs:
  - job_name: kvorum
    scheme: https
    # The certificate of a user with the capability `status`; see docs/operate/deploy.md.
    # To include all queues, name this user in the nodes' option queue_metrics_users.
    tls_config:
      ca_file: /tls/ca.pem
      cert_file: /tls/prometheus.pem
      key_file: /tls/prometheus.key
    static_configs:
      - targets: [n1:7400, n2:7400, n3:7400]
