"""Describes the shard copies of a group for status, metrics and logs. Nothing here is part of the replicated state."""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.state_machine.shards.migration import Handing, Leaving, Parked, Pulling, Serving, State
from twisted_kv.state_machine.shards.shard_table import LocalShard, ShardTable

PENDING_TOLD_MAX: Final = 256
"""The maximum number of moving or waiting copies that a status lists."""


class ConfigurationApplied(NamedTuple):
    """Event: the group has applied configuration ``num``, which gives it this many shards."""

    num: int
    shards: int


class PhaseChanged(NamedTuple):
    """Event: these shards have entered a migration phase (shards/migration) while configuration ``num`` is applied."""

    phase: str
    shards: tuple[int, ...]
    num: int


class AccessDenied(NamedTuple):
    """Event: operations of one command or query were refused because the caller lacks a permission.

    Attributes:
        caller: the user (state_machine/users).
        what: "write" or "read".
        operations: how many were refused.
    """

    caller: str
    what: str
    operations: int


class ShardStats(NamedTuple):
    """Size of a shard copy, and the operations on it since the process started."""

    shard: int
    keys: int
    bytes: int
    writes: int
    reads: int


def phase_events(transitions: Iterable[tuple[int, State]], num: int) -> list[PhaseChanged]:
    """Group state transitions into one event for each phase, because a configuration may move thousands of shards."""
    shards: dict[str, list[int]] = {}
    for shard, state in transitions:
        phase = type(state).__struct_config__.tag
        assert isinstance(phase, str)
        shards.setdefault(phase, []).append(shard)
    return [PhaseChanged(phase, tuple(numbers), num) for phase, numbers in shards.items()]


def shard_stats(copies: Iterable[LocalShard]) -> list[ShardStats]:
    """Return size and number of operations of each copy."""
    return [
        ShardStats(copy.shard, len(contents.keys), contents.bytes, contents.writes, contents.reads)
        for copy in copies
        for contents in (copy.unchecked,)
    ]


def group_status(shard_table: ShardTable, drops: Mapping[tuple[int, int], int]) -> dict[str, Any]:
    """Describe all shard copies of a group together.

    Returns:
        - ``keys``, ``bytes``, ``sessions``: of all copies;
        - ``expiring``: number of keys with a time to live or a lease; ``leases``: of all copies; a lease with keys in
          several shards counts in each;
        - ``locks``: the locks of cross-group transactions; ``open_transactions``: such transactions that are
          coordinated here;
        - ``history_bytes``: size of the changes that are kept for watches;
        - ``shards``: number of copies that are served or parked; ``copies``: number of all copies;
        - ``migrations``: number of moving copies and pending drops. If all numbers are 0, the group has no data left;
        - ``arriving``: for each shard of which rows were received, ``shard``, ``from`` (gid), ``bytes`` received and
          ``total_bytes``, which may grow;
        - ``pending``: at most PENDING_TOLD_MAX entries: copies that are not simply served, then pending drops
          with phase "owed", where ``num`` and ``gid`` refer to the source group;
        - ``pending_untold``: number of omitted entries.

    Args:
        drops: pending drops: copy (shard, num) in the source group → gid of that group.
    """
    copies = list(shard_table)
    pending = shard_table.pending()
    pending += [
        {"shard": shard, "num": num, "phase": "owed", "gid": gid} for (shard, num), gid in sorted(drops.items())
    ]
    return {
        "keys": sum(len(copy.unchecked.keys) for copy in copies),
        "bytes": sum(copy.unchecked.bytes for copy in copies),
        "shards": sum(isinstance(copy.state, Serving | Handing | Parked) for copy in copies),
        "copies": len(copies),
        "migrations": sum(isinstance(copy.state, Pulling | Handing | Leaving) for copy in copies) + len(drops),
        "arriving": [
            {
                "shard": copy.shard,
                "from": copy.state.source.gid,
                "bytes": copy.unchecked.bytes,
                "total_bytes": copy.state.total_bytes,
            }
            for copy in copies
            if isinstance(copy.state, Pulling) and copy.state.chunk
        ],
        "pending": pending[:PENDING_TOLD_MAX],
        "pending_untold": max(0, len(pending) - PENDING_TOLD_MAX),
        "sessions": sum(len(copy.unchecked.sessions) for copy in copies),
        "expiring": sum(len(copy.unchecked.keys.expiries) for copy in copies),
        "leases": sum(len(copy.unchecked.keys.leases) for copy in copies),
        "locks": sum(len(copy.unchecked.keys.locks) for copy in copies),
        "open_transactions": sum(len(copy.unchecked.keys.coordinated) for copy in copies),
        "history_bytes": sum(copy.unchecked.keys.history.bytes for copy in copies),
    }


def shard_statuses(copies: Iterable[LocalShard]) -> list[dict[str, Any]]:
    """Return a dict for each shard copy, with its shard, configuration number, migration state and sizes."""
    return [
        {
            "shard": copy.shard,
            "num": copy.num,
            **msgspec.to_builtins(copy.state),
            "keys": len(copy.unchecked.keys),
            "bytes": copy.unchecked.bytes,
            "sessions": len(copy.unchecked.sessions),
        }
        for copy in copies
    ]
