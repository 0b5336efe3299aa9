# Three nodes on one machine. docs/reference/packages.md says how to build the image and start them.
name: kad

x-node: &node
  image: kad-node:latest
  pull_policy: never
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: on-failure
  environment:
    KAD_NETWORK_SECRET: ${KAD_NETWORK_SECRET:?set it to a random text of at least 16 bytes}

services:
  one:
    <<: *node
    command: run --network compose-example --replication-factor 3 --parity none --bootstrap two:4000,three:4000 --mode server
    volumes: ["one:/data"]
  two:
    <<: *node
    command: run --network compose-example --replication-factor 3 --parity none --bootstrap one:4000,three:4000 --mode server
    volumes: ["two:/data"]
  three:
    <<: *node
    command: run --network compose-example --replication-factor 3 --parity none --bootstrap one:4000,two:4000 --mode server
    volumes: ["three:/data"]

volumes:
  one:
  two:
  three:
