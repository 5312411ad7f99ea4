# A cluster of three hosts on one machine, each in its own container and volume. docs/operate/deploy.md has the commands.
# The network has no external access, and no ports are published.
name: twisted-kv

x-host: &host
  image: twisted-kv
  # Only host-1 builds the image: parallel builds would compete for its name.
  pull_policy: never
  networks: [hosts]
  # Only this policy starts a host after a reboot.
  restart: unless-stopped
  # A host hands over leadership and closes its files within ten seconds.
  stop_grace_period: 15s
  # Without a limit, each host assumes that it can use all the memory. See docs/operate/memory.md for sizing.
  mem_limit: 2g
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A core dump would contain keys and values.
  ulimits: {core: 0, nofile: 65536}
  environment:
    TWISTED_KV_DATA: /var/lib/twisted-kv/host
  healthcheck:
    test: [CMD, twisted-kv, --timeout=5, probe]

services:

  host-1:
    <<: *host
    build:
      context: ../../..
      dockerfile: docs/deploy/container/Containerfile
    volumes: ["host-1:/var/lib/twisted-kv", "token:/run/twisted-kv", "backups:/var/backups/twisted-kv"]
    command: [kv-host, --address=host-1, --servers=1, --data=/var/lib/twisted-kv/host, --join-file=/run/twisted-kv/token]

  host-2:
    <<: *host
    volumes: ["host-2:/var/lib/twisted-kv", "token:/run/twisted-kv", "backups:/var/backups/twisted-kv"]
    command: [kv-host, --address=host-2, --servers=1, --data=/var/lib/twisted-kv/host, --join-file=/run/twisted-kv/token]

  host-3:
    <<: *host
    volumes: ["host-3:/var/lib/twisted-kv", "token:/run/twisted-kv", "backups:/var/backups/twisted-kv"]
    command: [kv-host, --address=host-3, --servers=1, --data=/var/lib/twisted-kv/host, --join-file=/run/twisted-kv/token]

networks:
  hosts:
    internal: true

volumes:
  host-1:
  host-2:
  host-3:
  backups:
  # All hosts wait until it contains a token.
  token:
