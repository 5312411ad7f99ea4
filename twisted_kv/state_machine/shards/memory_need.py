"""Estimates how much memory the data of a shard copy need, for the limit on memory (docs/operate/memory.md).

The estimate is no part of the replicated state, so it can follow the implementation from version to version.
"""

from __future__ import annotations

from typing import Final

from twisted_kv.state_machine.shards.shard import Shard

# The objects and the entries of dicts, besides the contents. tests/state_machine/test_memory_need.py measures them.
KEY_OVERHEAD_BYTES: Final = 250
"""With its places in the orders for scans."""
EXPIRY_OVERHEAD_BYTES: Final = 220
"""Of a key with a time to live or a lease."""
LEASE_OVERHEAD_BYTES: Final = 600
SESSION_OVERHEAD_BYTES: Final = 500
RESULT_OVERHEAD_BYTES: Final = 280
CHANGED_ROW_BYTES: Final = 300
"""Of a row that has changed while the shard moves."""
AGED_KEY_BYTES: Final = 150
"""Of a key in the index of a queue or a lock."""
HEAP_LOSS_DIVISOR: Final = 64
"""The allocator rounds large values up, and leaves holes between them."""


def memory_need(contents: Shard) -> int:
    """Return the estimate in bytes, in constant time.

    The history is left out, because it has a limit of its own. So is what the next checkpoint frees, which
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
    """Return the part of the estimate for the indexes of queues and locks, which appears with their first request."""
    return AGED_KEY_BYTES * contents.keys.creation_orders.key_count
