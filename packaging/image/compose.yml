# Three nodes of Konsul on one machine, to try it and to develop with it.
#
#   chmod 700 .    # join.token is a secret, and the containers can only read it if its own mode allows that
#   docker load --input konsul-@VERSION@-image.tar
#   docker run --rm --entrypoint konsulctl konsul:@VERSION@ cluster generate-token --bootstrap --nodes 3 >join.token
#   docker compose up --wait
#
# Programs on this machine use http://127.0.0.1:8500, with a token:
#
#   docker compose exec n1 konsulctl acl token create --keys app/ --service app

x-node: &node
  image: konsul:@VERSION@
  pull_policy: never
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  secrets: [join]
  stop_grace_period: 60s
  healthcheck:
    test: ["CMD", "/usr/bin/konsulctl", "health", "--ready"]
    interval: 5s
    start_period: 60s

x-environment: &environment
  KONSUL_CLUSTER_JOIN_TOKEN_FILE: /run/secrets/join
  KONSUL_DISCOVERY_SEEDS: n1:8300,n2:8300,n3:8300
  KONSUL_HTTP_LISTEN: 0.0.0.0:8500

services:
  n1:
    <<: *node
    environment: { <<: *environment, KONSUL_NODE_NAME: n1, KONSUL_PEER_ADVERTISE: "n1:8300" }
    volumes: ["n1:/var/lib/konsul"]
    ports: ["127.0.0.1:8500:8500"]
  n2:
    <<: *node
    environment: { <<: *environment, KONSUL_NODE_NAME: n2, KONSUL_PEER_ADVERTISE: "n2:8300" }
    volumes: ["n2:/var/lib/konsul"]
  n3:
    <<: *node
    environment: { <<: *environment, KONSUL_NODE_NAME: n3, KONSUL_PEER_ADVERTISE: "n3:8300" }
    volumes: ["n3:/var/lib/konsul"]

secrets:
  join:
    file: ./join.token

volumes:
  n1:
  n2:
  n3:
