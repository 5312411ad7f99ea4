"""Limits and lengths that several packages share; each name ends with its unit.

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
"""Environment variable with the client endpoints of controllers, with commas."""
NODE_ENDPOINT: Final = "tcp:127.0.0.1:7000"
"""Default client endpoint of a kv-node."""
TLS_NODE_ENDPOINT: Final = "tls:127.0.0.1:7000"
"""The same endpoint with TLS, which credentials need."""
NO_CLUSTER: Final = "?"
"""No cluster has this id, so a controller or host answers a query for it with its own, even without a leader."""
CONNECTION_REFUSED: Final = "connection refused"
"""The end of the error message if nothing listens at an endpoint. The Clerk adds advice to it."""

# A log entry contains several commands of up to ENTRY_BYTES_MAX together, or a single larger one.
ENTRY_BYTES_MAX: Final = 1 * MIB
COMMAND_BYTES_MAX: Final = VALUE_BYTES_CEILING + 64 * KIB

OUTCOMES_CHARACTERS_MAX: Final = 4 * MIB
"""Of the values in one answer, unless it has only one. A character may take four bytes on the wire."""

# Committed entries that are applied before their answers are sent: about this much, or one larger entry.
APPLY_BYTES_MAX: Final = 256 * KIB
BEHIND_ENTRIES_MAX: Final = 1000
"""Entries that a ready member may still have to apply: those of a second or two."""

# Chunks of rows: ROWS_CHUNK_BYTES for slices of a checkpoint, and at most for moving shards. Those of snapshots are
# larger, since each costs a round trip.
ROWS_CHUNK_BYTES: Final = 256 * KIB
STREAM_CHUNK_BYTES: Final = 3 * MIB
COPY_CHUNK_BYTES: Final = 128 * KIB
"""Of a moving shard; small, because commands of clients wait while a chunk is being logged."""

# Network: a message body above WIRE_PART_BYTES is sent in parts.
WIRE_PART_BYTES: Final = 256 * KIB
WIRE_BODY_BYTES_MAX: Final = COMMAND_BYTES_MAX + 2 * MIB
OUTBOX_BYTES_MAX: Final = 32 * MIB

# A connection in use is pinged after this much silence, and closed if it stays silent for PING_SECONDS more.
PING_AFTER_SECONDS: Final = 3.0
PING_SECONDS: Final = 4.5

# Connections to one port. Between these numbers, the default follows the limit of open files.
CONNECTIONS_DEFAULT_MIN: Final = 800
CONNECTIONS_DEFAULT_MAX: Final = 10_000

REDIS_PREFIXES: Final = ("redis:", *[f"{{redis:{number}}}" for number in range(1, 16)])
"""Of the keys of the databases of Redis, by their numbers."""
# Large collections of Redis consist of several keys (redis_values/stored_keys), which a restore writes in order.
REDIS_PAGE_MARK: Final = "\uffff"
REDIS_LISTENERS: Final = "{redis:listeners}"
REDIS_REGISTER: Final = "{redis:paged}"
ETCD_LISTENERS: Final = "{etcd-listeners}"

# Consensus cores count time in ticks.
TICK_SECONDS: Final = 0.05
HEARTBEAT_TICKS: Final = 2
ELECTION_TICKS: Final = 8
# A host, or a voter with a spare, is replaced when it is silent for so long: longer than a machine needs to restart.
REPLACE_SECONDS_DEFAULT: Final = 300

HOST_PORT_DEFAULT: Final = 7000
# The report of a host, with all its servers, must fit into a request without a login.
PLACES_MAX: Final = 100
# Shards are exchanged when the load has been uneven for so long.
BALANCE_SECONDS_DEFAULT: Final = 120

# Long poll: if there is no configuration after the group's own, the controller delays its answer for so long.
CONFIGURATION_POLL_SECONDS: Final = 2.0

# Long poll: a server that knows no leader holds a client's probe for at most this long.
LEADER_POLL_SECONDS: Final = 5.0
# Long poll: a follower holds a probe that names its current leader for at most this long.
LEADER_CHANGE_POLL_SECONDS: Final = 45.0

# The leader holds a request that waits for a lock, or for the decision of a transaction, at most so long. That is
# longer than a transaction keeps its locks, so the request does not lose its place in the queue.
LOCK_POLL_SECONDS: Final = 1.5

# Long poll of those who watch keys.
WATCH_POLL_SECONDS: Final = 60.0
# Changes of watched shards that a server keeps. Kubernetes expects five minutes.
HISTORY_SECONDS_DEFAULT: Final = 300
HISTORY_BYTES_DEFAULT: Final = 128 * MIB

# Sessions per shard, and stored results per session.
SESSIONS_PER_SHARD_MAX: Final = 4096
SESSION_RESULTS_MAX: Final = 1024
EXPIRING_NONCE: Final = b"\xffexp"
"""Begins the nonce of a client that does not write in a long idle session. Only such sessions are evicted by age."""
SESSION_RESULT_BYTES_MAX: Final = VALUE_BYTES_CEILING + 1 * MIB  # beyond it, a call fails with Overloaded

# A longer log is compacted as soon as a checkpoint covers it.
LOG_BYTES_MAX_DEFAULT: Final = 32 * MIB

assert VALUE_BYTES_DEFAULT <= VALUE_BYTES_CEILING < COMMAND_BYTES_MAX < WIRE_BODY_BYTES_MAX
assert WIRE_PART_BYTES < 640 * KIB, "Banana refuses longer strings"
assert ROWS_CHUNK_BYTES <= ENTRY_BYTES_MAX
assert 2 * HEARTBEAT_TICKS < ELECTION_TICKS
assert SESSION_RESULT_BYTES_MAX >= VALUE_BYTES_CEILING
assert 2 * WIRE_BODY_BYTES_MAX > OUTBOX_BYTES_MAX > WIRE_BODY_BYTES_MAX
