# Three secured nodes of one cluster in containers, from the Dockerfile of this repository:
#
#   docker compose -f examples/cluster/compose.yaml up --build
#
# Clients on the host connect to 127.0.0.1:9092, 10092 and 11092 (Kafka over SASL_SSL), 8883, 9883 and 10883
# (MQTT over TLS). README.md shows how they get the CA certificate and a password.
name: mainstem-cluster

x-node: &node
  # The service `init` builds it. An image of this name in a registry is not ours.
  image: mainstem
  pull_policy: never
  entrypoint: [mainstem, serve, --config, /secrets/mainstem.toml, --data-dir, /data]
  depends_on:
    init: {condition: service_completed_successfully}
  healthcheck:
    test: [CMD, curl, -fsS, --cacert, /secrets/ca.pem, "https://127.0.0.1:9404/readyz"]
    interval: 5s
    start_period: 30s
  restart: unless-stopped
  # Longer than a node takes to hand over what it leads (`mainstem.drain.ms`).
  stop_grace_period: 35s

x-environment: &environment
  # The list of the first nodes, the same on each. Its entries must be the nodes' MAINSTEM_CLUSTER_ADVERTISE.
  MAINSTEM_CLUSTER_SEEDS: mainstem-1:9301,mainstem-2:9301,mainstem-3:9301
  # Port 9301 is published nowhere: only the other containers reach it.
  MAINSTEM_CLUSTER_LISTEN: 0.0.0.0:9301

services:
  # Creates the configuration, the certificates, the admin password and the cluster's secret of all nodes, once.
  init:
    build: ../..
    image: mainstem
    pull_policy: never
    # Optional: a secret of your own, which is kept for later starts.
    environment: {CLUSTER_SECRET: "${CLUSTER_SECRET:-}"}
    entrypoint:
      - /bin/sh
      - -ec
      - |
        config=/secrets/mainstem.toml
        test -e $$config || mainstem init /secrets --host 127.0.0.1
        chmod 600 $$config
        # No node gets the CA's key. `mainstem cert` looks for it beside the configuration and ca.pem.
        test ! -e /secrets/ca.key || mv /secrets/ca.key /data/ca.key
        ln -sf $$config /secrets/ca.pem /data
        test -z "$$CLUSTER_SECRET" || sed -i '/^cluster.secret/d' $$config
        secret=$$(printf %s "$${CLUSTER_SECRET:-$$(head -c 33 /dev/urandom | base64)}" | sed 's/["\\]/\\&/g')
        grep -q '^cluster.secret' $$config || printf 'cluster.secret = "%s"\n' "$$secret" >>$$config
    healthcheck: {disable: true}
    volumes: ["secrets:/secrets", "ca:/data"]

  mainstem-1:
    <<: *node
    environment:
      <<: *environment
      MAINSTEM_NODE_ID: "1"
      MAINSTEM_CLUSTER_ADVERTISE: mainstem-1:9301
      # What Kafka clients are told: a name that they can reach from outside, and that `init` was given.
      MAINSTEM_KAFKA_ADVERTISE: 127.0.0.1:9092
    ports: ["127.0.0.1:9092:9092", "127.0.0.1:8883:8883", "127.0.0.1:8084:8084", "127.0.0.1:9404:9404"]
    volumes: ["data-1:/data", "secrets:/secrets:ro"]

  mainstem-2:
    <<: *node
    environment:
      <<: *environment
      MAINSTEM_NODE_ID: "2"
      MAINSTEM_CLUSTER_ADVERTISE: mainstem-2:9301
      MAINSTEM_KAFKA_ADVERTISE: 127.0.0.1:10092
    ports: ["127.0.0.1:10092:9092", "127.0.0.1:9883:8883", "127.0.0.1:9084:8084", "127.0.0.1:10404:9404"]
    volumes: ["data-2:/data", "secrets:/secrets:ro"]

  mainstem-3:
    <<: *node
    environment:
      <<: *environment
      MAINSTEM_NODE_ID: "3"
      MAINSTEM_CLUSTER_ADVERTISE: mainstem-3:9301
      MAINSTEM_KAFKA_ADVERTISE: 127.0.0.1:11092
    ports: ["127.0.0.1:11092:9092", "127.0.0.1:10883:8883", "127.0.0.1:10084:8084", "127.0.0.1:11404:9404"]
    volumes: ["data-3:/data", "secrets:/secrets:ro"]

volumes:
  secrets:
  ca:
  data-1:
  data-2:
  data-3:
