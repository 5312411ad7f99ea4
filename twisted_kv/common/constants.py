"""Limits and durations that several packages share. Each name ends with its unit.

The asserts at the end check how the limits depend on each other.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

# Limits for users, which servers and clients enforce.
KEY_BYTES_MAX: Final = 4096
VALUE_BYTES_DEFAULT: Final = 2 * MIB
VALUE_BYTES_CEILING: Final = 16 * MIB
SHARDS_DEFAULT: Final = 128
SHARDS_MAX: Final = 4096
CALL_TIMEOUT_SECONDS: Final = 10.0
CONTROLLERS_VARIABLE: Final = "TWISTED_KV_CONTROLLERS"
"""The environment variable that lists the controllers' client endpoints, separated by commas."""
NODE_ENDPOINT: Final = "tcp:127.0.0.1:7000"
"""Default client endpoint of a kv-node."""
TLS_NODE_ENDPOINT: Final = "tls:127.0.0.1:7000"
"""The same endpoint with TLS, which credentials need."""
NO_CLUSTER: Final = "?"
"""A cluster ID that no cluster has. A controller or host responds to a query for it with its real cluster ID.

This works even without a leader.
"""
CONNECTION_REFUSED: Final = "connection refused"
"""The end of the error message if nothing listens at an endpoint. The Clerk adds advice to it."""

# A log entry contains either several commands that total at most ENTRY_BYTES_MAX, or a single larger one.
ENTRY_BYTES_MAX: Final = 1 * MIB
COMMAND_BYTES_MAX: Final = VALUE_BYTES_CEILING + 64 * KIB

OUTCOMES_CHARACTERS_MAX: Final = 4 * MIB
"""The limit on the total length of the values in an answer that has several. A character may take four bytes."""

# Answers are sent after applying about this many bytes of committed entries, or one larger entry.
APPLY_BYTES_MAX: Final = 256 * KIB
BEHIND_ENTRIES_MAX: Final = 1000
"""How many unapplied entries a member may have and still be ready. This is one or two seconds' worth."""

# Row chunk sizes. ROWS_CHUNK_BYTES is the size of a checkpoint slice, and the maximum for moving shards. Snapshot
# chunks are larger, because each costs a round trip.
ROWS_CHUNK_BYTES: Final = 256 * KIB
STREAM_CHUNK_BYTES: Final = 3 * MIB
COPY_CHUNK_BYTES: Final = 128 * KIB
"""The chunk size for a moving shard. It is small, because client commands wait while a chunk is being logged."""

# Network: a message body above WIRE_PART_BYTES is sent in parts.
WIRE_PART_BYTES: Final = 256 * KIB
WIRE_BODY_BYTES_MAX: Final = COMMAND_BYTES_MAX + 2 * MIB
OUTBOX_BYTES_MAX: Final = 32 * MIB

# A connection in use is pinged after this much silence, and closed if it stays silent for PING_SECONDS more.
PING_AFTER_SECONDS: Final = 3.0
PING_SECONDS: Final = 4.5

# Connections per port. Within these bounds, the default depends on the open file limit.
CONNECTIONS_DEFAULT_MIN: Final = 800
CONNECTIONS_DEFAULT_MAX: Final = 10_000

REDIS_PREFIXES: Final = ("redis:", *[f"{{redis:{number}}}" for number in range(1, 16)])
"""The key prefix of each Redis database, by database number."""
# Large Redis collections consist of several keys (state_machine/redis_values/stored_keys), which a restore writes in
# order.
REDIS_PAGE_MARK: Final = "\uffff"
REDIS_LISTENERS: Final = "{redis:listeners}"
REDIS_REGISTER: Final = "{redis:paged}"
ETCD_LISTENERS: Final = "{etcd-listeners}"

# Consensus cores count time in ticks.
TICK_SECONDS: Final = 0.05
HEARTBEAT_TICKS: Final = 2
ELECTION_TICKS: Final = 8
# A host, or a voter with a spare, is replaced after being unresponsive for this long, which is longer than a reboot
# takes.
REPLACE_SECONDS_DEFAULT: Final = 300

# The interval between scheduled backups, and the number that are kept.
BACKUP_SECONDS_MIN: Final = 10
BACKUP_SECONDS_DEFAULT: Final = 86400
BACKUP_SECONDS_MAX: Final = 10**9
BACKUPS_KEPT_DEFAULT: Final = 7
BACKUPS_KEPT_MAX: Final = 1000

HOST_PORT_DEFAULT: Final = 7000
# A host's report, including all its servers, must fit in an unauthenticated request.
PLACES_MAX: Final = 100
# Shards are exchanged when the load has been uneven for this long.
BALANCE_SECONDS_DEFAULT: Final = 120

# Long poll: a controller that has no newer configuration for a group delays its answer for this long.
CONFIGURATION_POLL_SECONDS: Final = 2.0

# Long poll: a server that knows no leader holds a client's probe for at most this long.
LEADER_POLL_SECONDS: Final = 5.0
# Long poll: a follower holds a probe that names its current leader for at most this long.
LEADER_CHANGE_POLL_SECONDS: Final = 45.0

# The leader holds a request that waits for a lock, or for the decision of a transaction, for at most this long. That is
# longer than a transaction keeps its locks, so the request does not lose its place in the queue.
LOCK_POLL_SECONDS: Final = 1.5

# Long poll: a server holds a watch request for at most this long.
WATCH_POLL_SECONDS: Final = 60.0
LONG_POLLS_MAX: Final = 10_000  # additional requests are answered immediately, because long polls use memory
# How much of a watched shard's history a server keeps. Kubernetes expects five minutes.
HISTORY_SECONDS_DEFAULT: Final = 300
HISTORY_BYTES_DEFAULT: Final = 128 * MIB

# Sessions per shard, and stored results per session.
SESSIONS_PER_SHARD_MAX: Final = 4096
SESSION_RESULTS_MAX: Final = 1024
EXPIRING_NONCE: Final = b"\xffexp"
"""The nonce prefix of a client that never reuses a long-idle session. Only such sessions are evicted by age."""
SESSION_RESULT_BYTES_MAX: Final = VALUE_BYTES_CEILING + 1 * MIB  # beyond it, a call fails with Overloaded

# A longer log is compacted as soon as a checkpoint covers it.
LOG_BYTES_MAX_DEFAULT: Final = 32 * MIB

assert VALUE_BYTES_DEFAULT <= VALUE_BYTES_CEILING < COMMAND_BYTES_MAX < WIRE_BODY_BYTES_MAX
assert WIRE_PART_BYTES < 640 * KIB, "Banana refuses longer strings"
assert ROWS_CHUNK_BYTES <= ENTRY_BYTES_MAX
assert 2 * HEARTBEAT_TICKS < ELECTION_TICKS
assert SESSION_RESULT_BYTES_MAX >= VALUE_BYTES_CEILING
assert 2 * WIRE_BODY_BYTES_MAX > OUTBOX_BYTES_MAX > WIRE_BODY_BYTES_MAX
