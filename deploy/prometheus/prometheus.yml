# Prometheus for the cluster of docs/operate/production.md. Put its ca.pem and alerts.yml beside
# this file. The alerts and the dashboard expect that job names begin with "oncekey". Give each
# further cluster a job of its own.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: oncekey
    # If the nodes have no certificates, use http and no tls_config.
    scheme: https
    tls_config:
      ca_file: ca.pem
    # The admin listeners of the nodes. Metrics need no client certificate.
    static_configs:
      - targets: ["node-1.example.org:9080", "node-2.example.org:9080", "node-3.example.org:9080"]
