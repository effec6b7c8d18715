global:
  scrape_interval: 5s
  evaluation_interval: 15s

# Relative to this file, both in the checkout and in the container.
rule_files: [../dashboards/alerts.yaml]

scrape_configs:
  - job_name: larder
    static_configs:
      - targets: ["a:5276", "b:5276", "c:5276"]
