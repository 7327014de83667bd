# Trains the digits example with two servers, each process in a container of its own:
#   docker compose -f deploy/files/container/compose.yaml up --build --abort-on-container-exit
# Only containers of this file reach its network, so there are no keys.
# The containers have no limits. For eight GPUs, leave the worker 32 cores, and 1 GiB of staging for
# each GPU beside the script's memory. Give each server 16 cores, and 8 bytes for each parameter,
# divided by the servers' containers.
name: gradsum

x-server: &server
  build: &build {context: ../../.., dockerfile: deploy/files/container/Dockerfile, target: server}
  environment: &environment {GRADSUM_COORDINATOR: coordinator, GRADSUM_INSECURE: "1"}

services:
  coordinator:
    <<: *server
    command: [coordinator, --bind, coordinator, --servers, "2"]

  server1:
    <<: *server
    command: [server, --bind, server1]

  server2:
    <<: *server
    command: [server, --bind, server2]

  worker:
    build: {<<: *build, target: worker}
    depends_on: [coordinator, server1, server2]  # so they stop after the workers
    stop_grace_period: 1900s  # to finish a step and save: above stall_timeout
    shm_size: 2gb  # for data loaders; the default is 64 MB
    environment: {GRADSUM_COORDINATOR: coordinator}
    command: [launch, --nproc-per-node, "2", --, python, -m, gradsum.examples.digits, --compare]
