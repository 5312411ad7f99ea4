"""Classifies a write by the work that it causes. A leader decides only here whether a write is long.

The thresholds are ``long_keys`` and ``large_bytes`` of the member's settings.

``group_writes`` carries out the plan. Small puts skip the plan.
"""

from collections.abc import Iterable
from typing import NamedTuple

from twisted_kv.replica.handlers.long_work import Lane
from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings


class WriteSize(NamedTuple):
    """What the leader knows about the size of one operation so far.

    Attributes:
        bytes: the size of its value.
        steps: the number of the operation's steps if there are more than ``piece_keys``, and otherwise 0. If an
            earlier attempt found the operation to be long, this is the number of its keys.
        keys: the number of keys that it visits. This is 0 until it is checked, and grows when its ranges are counted.
    """

    bytes: int
    steps: int = 0
    keys: int = 0


class WritePlan(NamedTuple):
    """How an operation is executed.

    Attributes:
        lane: the lane in which it needs a permit, or None if it is short.
        keys: the number of keys that make it long, or 0 if only its bytes do.
        weight: its share of the lane, in keys. A large value fills its lane.
        runs_in_slices: whether the operation would delay other commands, so that it must reserve its shard and be
            applied in slices, or be split across several log entries.
    """

    lane: Lane | None = None
    keys: int = 0
    weight: int = 0
    runs_in_slices: bool = False


SHORT = WritePlan()


def plan_write(
    size: WriteSize, is_cross_group: bool, is_shard_held: bool, settings: MemberSettings = MEMBER_SETTINGS
) -> WritePlan:
    """Decide whether an operation is long, and if so, in which lane it needs a permit (long_work).

    Two-phase commit takes several times the work of one entry, so a cross-group transaction counts as long with fewer
    steps. A large value waits in Lane.KEYS while work on many keys has reserved its shard.

    >>> plan_write(WriteSize(100), False, False) is SHORT, plan_write(WriteSize(1 << 20), False, False).lane
    (True, <Lane.VALUES: 2>)
    >>> [plan_write(WriteSize(9000, steps=600), is_cross_group, False).keys for is_cross_group in (False, True)]
    [0, 600]
    """
    keys, is_large = max(size.steps, size.keys), size.bytes > settings.large_bytes
    if settings.machine.is_long(keys) or (size.steps and is_cross_group):
        return WritePlan(
            Lane.KEYS, keys, max(keys, settings.lane_keys) if is_large else keys, settings.machine.is_long(size.keys)
        )
    if not is_large:
        return SHORT
    lane = Lane.KEYS if is_shard_held else Lane.CROSS_GROUP_VALUES if is_cross_group else Lane.VALUES
    return WritePlan(lane, 0, settings.lane_keys)


def fit_together(key_counts: Iterable[int | None], settings: MemberSettings = MEMBER_SETTINGS) -> list[bool]:
    """Return which operations to put into one log entry, so that their total number of keys is not long.

    ``key_counts`` has the number of keys in each operation, or None for an operation that must wait.

    >>> fit_together([1500, None, 1500, 5000, 1])
    [True, False, False, False, True]
    """
    chosen, total = [], 0
    for keys in key_counts:
        chosen.append(keys is not None and not settings.machine.is_long(total + keys))
        total += keys if keys and chosen[-1] else 0
    return chosen
