"""Describes the shard copies of a group for status, metrics and logs. Nothing here is part of the replicated state."""

from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.state_machine.batch_commands import fence_id
from twisted_kv.state_machine.shards.migration import Handing, Leaving, Parked, Pulling, Serving, State
from twisted_kv.state_machine.shards.shard_table import LocalShard, ShardTable
from twisted_kv.state_machine.status import ArrivingShard, MachineStatus, PendingShard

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


def group_status(shard_table: ShardTable, drops: Mapping[tuple[int, int], int]) -> MachineStatus:
    """Describe all shard copies of a group together. If all numbers are 0, the group has no data left.

    Args:
        drops: pending drops: copy (shard, num) in the source group → gid of that group.
    """
    copies = list(shard_table)
    pending = [_pending(copy) for copy in copies if not isinstance(copy.state, Serving)]
    pending += [PendingShard(shard, num, "owed", gid) for (shard, num), gid in sorted(drops.items())]
    return MachineStatus(
        keys=sum(len(copy.unchecked.keys) for copy in copies),
        bytes=sum(copy.unchecked.bytes for copy in copies),
        shards=sum(isinstance(copy.state, Serving | Handing | Parked) for copy in copies),
        copies=len(copies),
        migrations=sum(isinstance(copy.state, Pulling | Handing | Leaving) for copy in copies) + len(drops),
        arriving=[
            ArrivingShard(copy.shard, copy.state.source.gid, copy.unchecked.bytes, copy.state.total_bytes)
            for copy in copies
            if isinstance(copy.state, Pulling) and copy.state.chunk
        ],
        pending=pending[:PENDING_TOLD_MAX],
        pending_untold=max(0, len(pending) - PENDING_TOLD_MAX),
        sessions=sum(len(copy.unchecked.sessions) for copy in copies),
        expiring=sum(len(copy.unchecked.keys.expiries) for copy in copies),
        leases=sum(len(copy.unchecked.keys.leases) for copy in copies),
        locks=sum(len(copy.unchecked.keys.locks) for copy in copies),
        open_transactions=sum(
            id_ != fence_id(copy.shard) for copy in copies for id_ in copy.unchecked.keys.coordinated.rows
        ),
        history_bytes=sum(copy.unchecked.keys.history.bytes for copy in copies),
        journal_bytes=sum(copy.unchecked.keys.journal.bytes for copy in copies),
    )


def _pending(copy: LocalShard) -> PendingShard:
    state, contents = copy.state, copy.unchecked
    phase = str(type(state).__struct_config__.tag)
    pending = PendingShard(copy.shard, copy.num, phase, keys=len(contents.keys), bytes=contents.bytes)
    if isinstance(state, Pulling):
        pending.gid, pending.total_bytes = state.source.gid, state.total_bytes
    elif isinstance(state, Handing | Leaving):
        pending.gid = state.destination.gid
    return pending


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
