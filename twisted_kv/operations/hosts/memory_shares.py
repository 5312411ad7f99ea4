"""Divides a host's memory among its group members (docs/operate/memory.md).

The members get equal shares, so that one group cannot take another's memory. However, a new server does not take memory
that existing ones need for their data, and a server whose data exceeds its share gets what the others do not need.

Once ``--groups`` is set, the memory is *pooled*: each member also gets headroom above its claim, before the rest is
shared equally. Otherwise adding members would reduce a large member to its claim, which makes its group full. A
member's headroom stops growing where the others would have less than half of an equal share, so a group that fills its
host leaves them room for new data.
"""

from collections.abc import Mapping
from typing import Final

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.process_memory import (
    HEADROOM_SHARE,
    LIMIT_BYTES_MIN,
    MARGIN_BYTES_MAX,
    MARGIN_DIVISOR,
    can_hold,
    capacity_of,
    limit_for,
)
from twisted_kv.replica.status import ReplicaStatus

PROCESS_BYTES: Final = 72 * MIB
"""The memory reserved for the host process, and again for a controller."""
LISTENERS_DIVISOR: Final = 8
"""A host with an etcd or Redis listener reserves 1/LISTENERS_DIVISOR of its memory for requests and caches."""


def memory_for_groups(limit_bytes: int, has_controller: bool, has_listeners: bool) -> int:
    """Return the memory that a host with this limit can divide among its group members.

    >>> memory_for_groups(1024 * MIB, has_controller=True, has_listeners=True) // MIB
    752
    """
    return limit_bytes - PROCESS_BYTES * (1 + has_controller) - has_listeners * limit_bytes // LISTENERS_DIVISOR


def claim_of(status: ReplicaStatus) -> int:
    """Return the memory limit that a member needs for its data, given its status.

    A full group slightly exceeds its capacity. That does not raise its claim, or its share would grow without bound.
    """
    limit, need = status.memory_limit, max(status.memory_need, status.memory_demanded)
    return int(min(limit, limit_for(need)) if can_hold(capacity_of(limit), need) else limit_for(need))


def pooled_claim(claim_bytes: int, resident_bytes: int) -> int:
    """Return a member's claim on pooled memory, which also covers what its process really uses, plus the margin.

    A member keeps some of the memory of shards that have left. Below that size, its limit would make its group full.
    """
    return max(claim_bytes, resident_bytes + min(resident_bytes // (MARGIN_DIVISOR - 1), MARGIN_BYTES_MAX))


def divide(
    total_bytes: int, claims: Mapping[str, int], before: Mapping[str, int], is_pooled: bool = False
) -> dict[str, int]:
    """Return each server's memory limit by name, given their claims and their previous limits.

    >>> shares = divide(900 * MIB, {"old": 500 * MIB, "small": 0, "new": 0}, {"old": 600 * MIB, "small": 300 * MIB})
    >>> {name: share // MIB for name, share in shares.items()}
    {'old': 500, 'small': 200, 'new': 200}
    """
    least = {name: max(LIMIT_BYTES_MIN, min(claim, before.get(name, 0))) for name, claim in claims.items()}
    for name, claim in claims.items():
        if 0 < claim - least[name] <= total_bytes - sum(least.values()):
            least[name] = claim
    if is_pooled and least:
        headroom = min(HEADROOM_SHARE, max(0.0, total_bytes / sum(least.values()) - 1))
        wanted = {name: size + int(headroom * size) for name, size in least.items()}
        kept = {name: max(size, total_bytes // (2 * len(least))) for name, size in wanted.items()}
        left = total_bytes - sum(kept.values())
        least = {
            name: max(least[name], min(size, max(before.get(name, 0), kept[name] + left)))
            for name, size in wanted.items()
        }
    shares: dict[str, int] = {}
    for name in sorted(least, key=lambda name: -least[name]):
        shares[name] = max(least[name], (total_bytes - sum(shares.values())) // (len(least) - len(shares)))
    return shares
