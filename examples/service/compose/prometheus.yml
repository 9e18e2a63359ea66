global:
  scrape_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: orders
    # An address for each worker.
    dns_sd_configs:
      - names: [worker]
        type: A
        port: 9000
        refresh_interval: 5s
