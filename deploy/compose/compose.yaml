# A cluster of three nodes in three regions, for development:
#
#   docker build --tag oncekey . && deploy/compose/setup.sh
#   docker compose -f deploy/compose/compose.yaml up -d
#
# This machine reaches the nodes at https://localhost:8081 to 8083, with secrets/ca.pem and
# secrets/backend.key.
# To put load on them:
#
#   cargo build --release -p oncekey-bench
#   docker compose -f deploy/compose/compose.yaml run --rm load
#
# Clients reach each node over the network of its region, and the nodes reach each other over `wan`.
# `load` fetches one-time prekeys. It exits with 0 only if each went to one client, even if you kill
# a node meanwhile.

x-container: &container
  image: ${ONCEKEY_IMAGE:-oncekey}
  restart: "no"
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  command: [serve, --config, /etc/oncekey/node.toml]
  healthcheck:
    test: [CMD, /usr/bin/oncekey, health, --config, /etc/oncekey/node.toml]
  # Allow 20 seconds more than http.drain_timeout_ms.
  stop_grace_period: 30s

services:
  node-1:
    <<: *node
    environment:
      ONCEKEY_NODE_ID: 1
      ONCEKEY_NODE_REGION: eu
      ONCEKEY_ADVERTISE_PEER: node-1:7080
      ONCEKEY_ADVERTISE_PUBLIC: https://node-1:8080
      ONCEKEY_AUTH_BACKEND_KEYS: ${ONCEKEY_AUTH_BACKEND_KEYS:-[]}
    ports: ["127.0.0.1:8081:8080"]
    networks: [eu, wan]
    volumes:
      - node-1:/var/lib/oncekey
      - ./node.toml:/etc/oncekey/node.toml:ro
      - ./secrets/issuer/jwks.json:/etc/oncekey/jwks.json:ro
      - ./secrets/ca.pem:/etc/oncekey/ca.pem:ro
      - ./secrets/node-1.pem:/etc/oncekey/node.pem:ro
      - ./secrets/node-1-key.pem:/etc/oncekey/node-key.pem:ro

  node-2:
    <<: *node
    environment:
      ONCEKEY_NODE_ID: 2
      ONCEKEY_NODE_REGION: us
      ONCEKEY_ADVERTISE_PEER: node-2:7080
      ONCEKEY_ADVERTISE_PUBLIC: https://node-2:8080
      ONCEKEY_AUTH_BACKEND_KEYS: ${ONCEKEY_AUTH_BACKEND_KEYS:-[]}
    ports: ["127.0.0.1:8082:8080"]
    networks: [us, wan]
    volumes:
      - node-2:/var/lib/oncekey
      - ./node.toml:/etc/oncekey/node.toml:ro
      - ./secrets/issuer/jwks.json:/etc/oncekey/jwks.json:ro
      - ./secrets/ca.pem:/etc/oncekey/ca.pem:ro
      - ./secrets/node-2.pem:/etc/oncekey/node.pem:ro
      - ./secrets/node-2-key.pem:/etc/oncekey/node-key.pem:ro

  node-3:
    <<: *node
    environment:
      ONCEKEY_NODE_ID: 3
      ONCEKEY_NODE_REGION: ap
      ONCEKEY_ADVERTISE_PEER: node-3:7080
      ONCEKEY_ADVERTISE_PUBLIC: https://node-3:8080
      ONCEKEY_AUTH_BACKEND_KEYS: ${ONCEKEY_AUTH_BACKEND_KEYS:-[]}
    ports: ["127.0.0.1:8083:8080"]
    networks: [ap, wan]
    volumes:
      - node-3:/var/lib/oncekey
      - ./node.toml:/etc/oncekey/node.toml:ro
      - ./secrets/issuer/jwks.json:/etc/oncekey/jwks.json:ro
      - ./secrets/ca.pem:/etc/oncekey/ca.pem:ro
      - ./secrets/node-3.pem:/etc/oncekey/node.pem:ro
      - ./secrets/node-3-key.pem:/etc/oncekey/node-key.pem:ro

  # Forms the cluster; later it changes nothing. With three replicas of each shard, further nodes
  # share the users. `run --rm init cluster status` runs any other command of an operator.
  init:
    <<: *container
    command: [cluster, init, --replicas=3]
    # The admin listener of a node is on its loopback address.
    network_mode: "service:node-1"
    environment:
      ONCEKEY_CA: /secrets/ca.pem
      ONCEKEY_CERTIFICATE: /secrets/operator.pem
    volumes:
      - ./secrets/ca.pem:/secrets/ca.pem:ro
      - ./secrets/operator.pem:/secrets/operator.pem:ro
    depends_on: [node-1, node-2, node-3]
    # Fails until all nodes are up.
    restart: on-failure
    healthcheck: { disable: true }

  load:
    <<: *container
    # The image has only what a node needs, so the benchmark is mounted.
    entrypoint: [/usr/bin/oncekey-bench]
    command:
      - --endpoints=https://node-1:8080,https://node-2:8080,https://node-3:8080
      - --ca=/secrets/ca.pem
      - --profile=library
      - --token-key=/secrets/issuer.jwk
      - --clients=16
      - --data-mb=50
      - --workloads=steady-state
      - --duration-ms=7000
    profiles: [load]
    networks: [eu, us, ap]
    healthcheck: { disable: true }
    volumes:
      - ../../target/release/oncekey-bench:/usr/bin/oncekey-bench:ro
      - ./secrets/ca.pem:/secrets/ca.pem:ro
      - ./secrets/issuer/issuer.jwk:/secrets/issuer.jwk:ro

networks:
  eu: {}
  us: {}
  ap: {}
  wan: {}

volumes:
  node-1: {}
  node-2: {}
  node-3: {}
