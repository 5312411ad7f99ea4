"""Estimates how much memory the data of a shard copy need, for the limit on memory (docs/operate/memory.md).

The estimate is not part of the replicated state, so it can follow the implementation from version to version.
"""

from typing import Final

from twisted_kv.state_machine.shards.shard import Shard

# The overhead of objects and dict entries, excluding the contents. tests/state_machine/test_memory_need.py measures it.
KEY_OVERHEAD_BYTES: Final = 250
"""Per key, including its entries in the key orders."""
EXPIRY_OVERHEAD_BYTES: Final = 220
"""Per key with a time to live or a lease."""
LEASE_OVERHEAD_BYTES: Final = 600
SESSION_OVERHEAD_BYTES: Final = 500
RESULT_OVERHEAD_BYTES: Final = 280
CHANGED_ROW_BYTES: Final = 300
"""Per row that has changed while the shard is moving."""
AGED_KEY_BYTES: Final = 150
"""Per key in the index of a queue or a lock."""
HEAP_LOSS_DIVISOR: Final = 64
"""The allocator rounds large values up, and leaves holes between them."""


def memory_need(contents: Shard) -> int:
    """Return the estimate in bytes, in constant time.

    It excludes the history, which has its own limit, and the memory that the next checkpoint frees, which
    ``--log-bytes-max`` limits.
    """
    keys = contents.keys
    return (
        (keys.bytes + keys.bytes // HEAP_LOSS_DIVISOR + keys.wide_bytes + KEY_OVERHEAD_BYTES * len(keys))
        + (keys.expiries.name_bytes + EXPIRY_OVERHEAD_BYTES * len(keys.expiries))
        + (keys.leases.name_bytes + LEASE_OVERHEAD_BYTES * len(keys.leases))
        + sessions_need(contents)
        + (CHANGED_ROW_BYTES * contents.changed_rows)
        + index_need(contents)
    )


def sessions_need(contents: Shard) -> int:
    """Return the part of the estimate for the sessions and their stored results."""
    sessions = contents.sessions
    return (
        SESSION_OVERHEAD_BYTES * len(sessions) + sessions.result_memory + RESULT_OVERHEAD_BYTES * sessions.result_count
    )


def index_need(contents: Shard) -> int:
    """Return the memory needed by the indexes of queues and locks. Each index is built by its first request."""
    return AGED_KEY_BYTES * contents.keys.creation_orders.key_count
