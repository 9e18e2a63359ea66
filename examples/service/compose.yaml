# Two instances with Kafka, PostgreSQL, Prometheus and Grafana:
#
#   docker compose --file examples/service/compose.yaml up --build
#
# Grafana is at http://127.0.0.1:3000, Prometheus at http://127.0.0.1:9090. To place an order:
#
#   curl http://127.0.0.1:8080/orders -H 'X-Customer: ada' -H 'Idempotency-Key: k-1' --json '{"sku": "tea", "quantity": 2}'
name: orders

services:
  worker:
    build: { context: ../.., dockerfile: examples/service/Dockerfile }
    deploy: { replicas: 2 }
    environment:
      DATABASE_URL: postgres://postgres@postgres/postgres
      KAFKA_BROKERS: kafka:9092
      STRIPE_WEBHOOK_SECRET: whsec_example
    ports: ["127.0.0.1:8080-8081:8080"]
    depends_on:
      postgres: { condition: service_healthy }
      topic: { condition: service_completed_successfully }
    restart: on-failure
    # Running handlers get 10 seconds, which is all of Docker's default grace period.
    stop_grace_period: 30s

  postgres:
    image: postgres:18
    environment: { POSTGRES_HOST_AUTH_METHOD: trust }
    healthcheck:
      # Over TCP: the server that initialises the data listens on its socket alone.
      test: pg_isready --quiet --host 127.0.0.1 --username postgres
      interval: 1s
      retries: 60

  kafka:
    image: apache/kafka:4.4.0
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
    healthcheck:
      test: bash -c '</dev/tcp/127.0.0.1/9092'
      interval: 1s
      retries: 60

  # Creates the topic and exits.
  topic:
    image: apache/kafka:4.4.0
    depends_on:
      kafka: { condition: service_healthy }
    command: >
      /opt/kafka/bin/kafka-topics.sh --bootstrap-server kafka:9092 --create --if-not-exists
      --topic orders --partitions 6

  prometheus:
    image: prom/prometheus:v3.17.0
    volumes:
      - ./compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../../observability/alerts.yml:/etc/prometheus/alerts.yml:ro
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    image: grafana/grafana:13.4.1
    environment: { GF_AUTH_ANONYMOUS_ENABLED: "true", GF_AUTH_ANONYMOUS_ORG_ROLE: Admin }
    volumes:
      - ./compose/grafana/datasources.yml:/etc/grafana/provisioning/datasources/prometheus.yml:ro
      - ./compose/grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/handstamp.yml:ro
      - ../../observability/dashboard.json:/etc/grafana/dashboards/handstamp.json:ro
    ports: ["127.0.0.1:3000:3000"]
