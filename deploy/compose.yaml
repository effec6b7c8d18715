# Three nodes under load, with Prometheus and Grafana. Run `docker compose up` here, and open http://127.0.0.1:3000.
#
# This is for trying Larder out. Nothing asks for a password, so every port is published on loopback only.

name: larder

x-larder: &larder
  build:
    context: ..
    dockerfile: deploy/Dockerfile

x-node: &node
  <<: *larder
  depends_on: [origin]
  # Longer than a drain, which may wait five minutes for copies.
  stop_grace_period: 315s
  healthcheck:
    test: [CMD, larder, status]
    interval: 5s
    start_period: 30s

services:
  a:
    <<: *node
    environment: { LARDER_NAME: a }
    volumes: ["./larder.toml:/etc/larder/larder.toml:ro", "data-a:/var/lib/larder"]
    ports: ["127.0.0.1:5273:5273", "127.0.0.1:5276:5276"]

  b:
    <<: *node
    environment: { LARDER_NAME: b }
    volumes: ["./larder.toml:/etc/larder/larder.toml:ro", "data-b:/var/lib/larder"]

  c:
    <<: *node
    environment: { LARDER_NAME: c }
    volumes: ["./larder.toml:/etc/larder/larder.toml:ro", "data-c:/var/lib/larder"]

  origin:
    image: python:3.13-alpine
    init: true
    command: [python3, /origin.py, "0.0.0.0", "9000"]
    volumes: ["./origin.py:/origin.py:ro"]

  load:
    <<: *larder
    init: true
    entrypoint: [sh, /load.sh]
    command: ["3600", "a:5273", "b:5273", "c:5273"]
    volumes: ["./load.sh:/load.sh:ro"]
    depends_on:
      a: { condition: service_healthy }
      b: { condition: service_healthy }
      c: { condition: service_healthy }

  prometheus:
    image: prom/prometheus:v3.5.0
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ../dashboards/alerts.yaml:/etc/dashboards/alerts.yaml:ro
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    image: grafana/grafana:12.1.0
    depends_on: [prometheus]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Editor
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/dashboards/larder.json
    volumes:
      - ./grafana/datasources.yaml:/etc/grafana/provisioning/datasources/larder.yaml:ro
      - ./grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/larder.yaml:ro
      - ../dashboards/larder.json:/etc/dashboards/larder.json:ro
    ports: ["127.0.0.1:3000:3000"]

volumes:
  data-a:
  data-b:
  data-c:
