# Every coordinator serves service discovery for the whole cluster.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: evoring
    http_sd_configs:
      - {url: "http://coordinator1:9464/sd", refresh_interval: 10s}
      - {url: "http://coordinator2:9464/sd", refresh_interval: 10s}
      - {url: "http://coordinator3:9464/sd", refresh_interval: 10s}
