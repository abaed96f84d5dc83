# A cluster on one machine: three shard nodes, a read replica and a router. The API uses 127.0.0.1:15010.
#
#   docker compose -f deploy/compose.yaml up --build
#   docker compose -f deploy/compose.yaml cp router:/var/lib/flotilla/keys/admin.key .
#   flotilla ctl nodes --to http://127.0.0.1:15010 --api-key-file admin.key
#
# For a single process: docker run -p 127.0.0.1:15002:15002 -v flotilla:/var/lib/flotilla flotilla:0.2.0
name: flotilla

x-member: &member
  image: flotilla:0.2.0
  build: {context: .., dockerfile: deploy/Dockerfile}
  restart: unless-stopped
  user: "65532:65532"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A process transfers its leaderships and finishes running calls before it exits.
  stop_grace_period: 60s
  environment: {RUST_LOG: "info,openraft=error,rmcp=error"}
  networks: [inside]

services:
  # Creates the cluster after the other nodes have answered that they belong to none.
  node-1:
    <<: *member
    command: [node, --data=/var/lib/flotilla/data, --generate-keys=/var/lib/flotilla/keys, --bind=0.0.0.0, --insecure-bind, --advertise=node-1, --bootstrap, "--seed=node-2:15003", "--seed=node-3:15003"]
    volumes: ["node-1:/var/lib/flotilla", "keys:/var/lib/flotilla/keys"]
  node-2:
    <<: *member
    command: [node, --data=/var/lib/flotilla/data, --generate-keys=/var/lib/flotilla/keys, --bind=0.0.0.0, --insecure-bind, --advertise=node-2, "--seed=node-1:15003", "--seed=node-3:15003"]
    volumes: ["node-2:/var/lib/flotilla", "keys:/var/lib/flotilla/keys"]
  node-3:
    <<: *member
    command: [node, --data=/var/lib/flotilla/data, --generate-keys=/var/lib/flotilla/keys, --bind=0.0.0.0, --insecure-bind, --advertise=node-3, "--seed=node-1:15003", "--seed=node-2:15003"]
    volumes: ["node-3:/var/lib/flotilla", "keys:/var/lib/flotilla/keys"]
  replica-1:
    <<: *member
    command: [replica, --data=/var/lib/flotilla/data, --generate-keys=/var/lib/flotilla/keys, --bind=0.0.0.0, --insecure-bind, --advertise=replica-1, "--seed=node-1:15003", "--seed=node-2:15003"]
    volumes: ["replica-1:/var/lib/flotilla", "keys:/var/lib/flotilla/keys"]
  router:
    <<: *member
    command: [router, --generate-keys=/var/lib/flotilla/keys, --bind=0.0.0.0, --insecure-bind, --lame-duck=2, "--node=node-1:15002", "--node=node-2:15002", "--node=node-3:15002"]
    volumes: ["keys:/var/lib/flotilla/keys"]
    # The API has no TLS here, so only this machine can reach it.
    ports: ["127.0.0.1:15010:15010"]
    networks: [inside, outside]

networks:
  # Only the members of the cluster use this network.
  inside: {internal: true}
  outside: {}

volumes:
  # The first member that starts creates the shared key of the cluster, and the router that of the administrator.
  keys: {}
  node-1: {}
  node-2: {}
  node-3: {}
  replica-1: {}
