"""Estimates how much memory the data of a shard copy need, for the limit on memory (docs/memory.md).

The estimate is no part of the replicated state, so it can follow the implementation from version to version.
"""

from __future__ import annotations

from typing import Final

from twisted_kv.state_machine.shards.shard import Shard

KEY_OVERHEAD_BYTES: Final = 250
EXPIRY_OVERHEAD_BYTES: Final = 350
"""Of a key with a time to live or a lease, and of a lease."""


def memory_need(contents: Shard) -> int:
    """Return the estimate in bytes, in constant time. The history is left out, because it has a limit of its own."""
    keys = contents.keys
    expiring = len(keys.expiries) + len(keys.leases)
    return keys.bytes + KEY_OVERHEAD_BYTES * len(keys) + EXPIRY_OVERHEAD_BYTES * expiring
