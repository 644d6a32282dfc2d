# Prometheus for one cluster. The alerts and the dashboard expect that job names begin with
# "oncekey". Give each further cluster a job of its own.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: oncekey
    # If listen.admin is a loopback address, use http and no tls_config.
    scheme: https
    tls_config:
      # The CA of tls.certificate, and a name in that certificate.
      ca_file: /etc/prometheus/oncekey-ca.pem
      server_name: oncekey.example.org
    # The admin listeners of the nodes. Metrics need no client certificate.
    static_configs:
      - targets: ["node-1:9080", "node-2:9080", "node-3:9080"]
