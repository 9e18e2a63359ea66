# `tests/services up` uses this when Docker is there; `docker compose up --wait` works as well.
services:
  postgres:
    image: postgres:18
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
    command: postgres -c max_connections=400 ${POSTGRES_FLAGS:-}
    ports: ["127.0.0.1:${POSTGRES_PORT:-25432}:5432"]
    healthcheck:
      # Over TCP: the server that initialises the data listens on its socket alone.
      test: pg_isready --quiet --host 127.0.0.1 --username postgres
      interval: 500ms
      timeout: 5s
      retries: 120

  kafka:
    image: apache/kafka:4.4.0
    environment:
      CLUSTER_ID: handstampTestCluster0A
      KAFKA_LISTENERS: PLAINTEXT://:${KAFKA_PORT:-29192},CONTROLLER://127.0.0.1:9093
      KAFKA_ADVERTISED_LISTENERS: ${KAFKA_ADVERTISED:-PLAINTEXT://127.0.0.1:${KAFKA_PORT:-29192}}
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@127.0.0.1:9093
      KAFKA_LOG_DIRS: /var/lib/kafka/data
    volumes:
      - ${KAFKA_CONFIG:-./tests/scripts/provision/kafka/broker.properties}:/mnt/shared/config/server.properties:ro
    ports: ["127.0.0.1:${KAFKA_PORT:-29192}:${KAFKA_PORT:-29192}"]
    healthcheck:
      test: bash -c '</dev/tcp/127.0.0.1/${KAFKA_PORT:-29192}'
      interval: 500ms
      timeout: 5s
      retries: 120

  # A coordinator and two worker nodes for `tests/citus`: `docker compose --profile citus up --wait citus`.
  citus-node-1: &citus-node
    profiles: [citus]
    image: citusdata/citus:14.0
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
    healthcheck:
      test: pg_isready --quiet --host 127.0.0.1 --username postgres
      interval: 500ms
      timeout: 5s
      retries: 120

  citus-node-2: *citus-node

  citus:
    <<: *citus-node
    depends_on:
      citus-node-1: { condition: service_healthy }
      citus-node-2: { condition: service_healthy }
    ports: ["127.0.0.1:${CITUS_PORT:-25501}:5432"]
    healthcheck:
      # Adds the nodes that are missing. The initialisation scripts run too early for that: they have no TCP.
      test:
        - CMD
        - psql
        - --host=127.0.0.1
        - --username=postgres
        - --command
        - >-
          SELECT citus_set_coordinator_host('citus', 5432) WHERE NOT EXISTS (SELECT FROM pg_dist_node);
          SELECT citus_add_node(name, 5432) FROM unnest(ARRAY['citus-node-1', 'citus-node-2']) AS name
          WHERE name NOT IN (SELECT nodename FROM pg_dist_node)
      interval: 500ms
      timeout: 30s
      retries: 120
