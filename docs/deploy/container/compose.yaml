# A cluster on one machine: three controllers and two groups of three, each server in its own container and volume.
#     docker compose -f docs/deploy/container/compose.yaml up --build --detach
#     docker compose -f docs/deploy/container/compose.yaml run --rm kv status
# The servers use --insecure, so their network has no access to the outside, and no port is published.
name: twisted-kv

x-server: &server
  image: twisted-kv
  # Only controller-1 builds the image: parallel builds would compete for its name.
  pull_policy: never
  networks: [servers]
  restart: unless-stopped
  # A server hands over leadership and closes its files within ten seconds.
  stop_grace_period: 15s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A core dump would contain keys and values.
  ulimits: {core: 0, nofile: 65536}

services:

  controller-1:
    <<: *server
    build:
      context: ../../..
      dockerfile: docs/deploy/container/Containerfile
    environment:
      PROBED: tcp:127.0.0.1:7001
    volumes:
      - controller-1:/var/lib/twisted-kv
    command:
      - kv-controller
      - --node=1
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7001
      - --insecure
      - --peer=1=tcp:controller-1:7001
      - --peer=2=tcp:controller-2:7001
      - --peer=3=tcp:controller-3:7001

  controller-2:
    <<: *server
    environment:
      PROBED: tcp:127.0.0.1:7001
    volumes:
      - controller-2:/var/lib/twisted-kv
    command:
      - kv-controller
      - --node=2
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7001
      - --insecure
      - --peer=1=tcp:controller-1:7001
      - --peer=2=tcp:controller-2:7001
      - --peer=3=tcp:controller-3:7001

  controller-3:
    <<: *server
    environment:
      PROBED: tcp:127.0.0.1:7001
    volumes:
      - controller-3:/var/lib/twisted-kv
    command:
      - kv-controller
      - --node=3
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7001
      - --insecure
      - --peer=1=tcp:controller-1:7001
      - --peer=2=tcp:controller-2:7001
      - --peer=3=tcp:controller-3:7001

  group-100-1:
    <<: *server
    environment:
      PROBED: tcp:127.0.0.1:7101
    volumes:
      - group-100-1:/var/lib/twisted-kv
    command:
      - kv-group
      - --gid=100
      - --node=1
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7101
      - --insecure
      - --peer=1=tcp:group-100-1:7101
      - --peer=2=tcp:group-100-2:7101
      - --peer=3=tcp:group-100-3:7101
      - --controller=tcp:controller-1:7001
      - --controller=tcp:controller-2:7001
      - --controller=tcp:controller-3:7001

  group-100-2:
    <<: *server
    environment:
      PROBED: tcp:127.0.0.1:7101
    volumes:
      - group-100-2:/var/lib/twisted-kv
    command:
      - kv-group
      - --gid=100
      - --node=2
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7101
      - --insecure
      - --peer=1=tcp:group-100-1:7101
      - --peer=2=tcp:group-100-2:7101
      - --peer=3=tcp:group-100-3:7101
      - --controller=tcp:controller-1:7001
      - --controller=tcp:controller-2:7001
      - --controller=tcp:controller-3:7001

  group-100-3:
    <<: *server
    environment:
      PROBED: tcp:127.0.0.1:7101
    volumes:
      - group-100-3:/var/lib/twisted-kv
    command:
      - kv-group
      - --gid=100
      - --node=3
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7101
      - --insecure
      - --peer=1=tcp:group-100-1:7101
      - --peer=2=tcp:group-100-2:7101
      - --peer=3=tcp:group-100-3:7101
      - --controller=tcp:controller-1:7001
      - --controller=tcp:controller-2:7001
      - --controller=tcp:controller-3:7001

  group-101-1:
    <<: *server
    environment:
      PROBED: tcp:127.0.0.1:7101
    volumes:
      - group-101-1:/var/lib/twisted-kv
    command:
      - kv-group
      - --gid=101
      - --node=1
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7101
      - --insecure
      - --peer=1=tcp:group-101-1:7101
      - --peer=2=tcp:group-101-2:7101
      - --peer=3=tcp:group-101-3:7101
      - --controller=tcp:controller-1:7001
      - --controller=tcp:controller-2:7001
      - --controller=tcp:controller-3:7001

  group-101-2:
    <<: *server
    environment:
      PROBED: tcp:127.0.0.1:7101
    volumes:
      - group-101-2:/var/lib/twisted-kv
    command:
      - kv-group
      - --gid=101
      - --node=2
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7101
      - --insecure
      - --peer=1=tcp:group-101-1:7101
      - --peer=2=tcp:group-101-2:7101
      - --peer=3=tcp:group-101-3:7101
      - --controller=tcp:controller-1:7001
      - --controller=tcp:controller-2:7001
      - --controller=tcp:controller-3:7001

  group-101-3:
    <<: *server
    environment:
      PROBED: tcp:127.0.0.1:7101
    volumes:
      - group-101-3:/var/lib/twisted-kv
    command:
      - kv-group
      - --gid=101
      - --node=3
      - --data=/var/lib/twisted-kv/data
      - --listen=tcp:7101
      - --insecure
      - --peer=1=tcp:group-101-1:7101
      - --peer=2=tcp:group-101-2:7101
      - --peer=3=tcp:group-101-3:7101
      - --controller=tcp:controller-1:7001
      - --controller=tcp:controller-2:7001
      - --controller=tcp:controller-3:7001

  # Runs at every start: an identical join changes nothing.
  join:
    <<: *server
    entrypoint: [twisted-kv]
    command: [--timeout, "120", join, "100=tcp:group-100-1:7101,tcp:group-100-2:7101,tcp:group-100-3:7101", "101=tcp:group-101-1:7101,tcp:group-101-2:7101,tcp:group-101-3:7101"]
    environment: &client
      TWISTED_KV_CONTROLLERS: tcp:controller-1:7001,tcp:controller-2:7001,tcp:controller-3:7001
    restart: on-failure
    healthcheck: {disable: true}
    depends_on: [controller-1, controller-2, controller-3, group-100-1, group-100-2, group-100-3, group-101-1, group-101-2, group-101-3]

  # The command, inside the network: docker compose run --rm kv put greeting hello
  kv:
    <<: *server
    entrypoint: [twisted-kv]
    command: [status]
    environment: *client
    restart: "no"
    healthcheck: {disable: true}
    profiles: [tools]

networks:
  servers:
    internal: true

volumes:
  controller-1:
  controller-2:
  controller-3:
  group-100-1:
  group-100-2:
  group-100-3:
  group-101-1:
  group-101-2:
  group-101-3:
