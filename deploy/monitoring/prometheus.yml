# An example. The rules and dashboards need a job with "quorate" in its name, and a `cluster` label if the job has several clusters.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: quorate
    static_configs:
      # Standalone members, started with --listen-metrics-urls http://ADDRESS:2381.
      - targets: ["a.example:2381", "b.example:2381", "c.example:2381"]
        labels:
          cluster: control
      # Embedded nodes, servers and clients alike, started with KV_HEALTH_PORT=5708.
      - targets: ["n1.example:5708", "n2.example:5708", "n3.example:5708", "n4.example:5708", "n5.example:5708"]
        labels:
          cluster: storage
