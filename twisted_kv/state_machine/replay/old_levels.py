"""The rules for applying a log entry that depend on a feature level below LEVEL_MIN (state_machine/feature_level).

Level 0 is that of commit c818954e, and level 1 that of commit 087eefe5. Levels 2 to 5 are those of versions 0.2.0 to
0.5.0. A level that only added commands needs no rule, because an earlier log does not contain them.
"""

from typing import Final

from twisted_kv.common.constants import MIB, VALUE_BYTES_CEILING

LEVEL_1_CROSS_SHARD_BYTES_MAX: Final = 4 * MIB
LEVEL_3_OPEN_MAX: Final = 256


def shares_locks(level: int) -> bool:
    """Return whether transactions that only read a key can lock it together."""
    return level >= 2


def limits_open_bytes(level: int) -> bool:
    """Return whether the total size of a group's open transactions is limited."""
    return level >= 2


def cross_shard_bytes_max(level: int) -> int:
    """Return the size limit for the results of a cross-shard transaction."""
    return VALUE_BYTES_CEILING if level >= 2 else LEVEL_1_CROSS_SHARD_BYTES_MAX


def ages_sessions(level: int) -> bool:
    """Return whether a group's clock measures how long sessions have been idle."""
    return level >= 3


def keeps_consumer_groups(level: int) -> bool:
    """Return whether a put is rejected if it would erase the consumer groups of a Redis stream (``old_listeners``)."""
    return level >= 3


def open_transactions_max(level: int, limit: int) -> int:
    """Return how many transactions a group may have open, given the current limit."""
    return limit if level >= 4 else min(limit, LEVEL_3_OPEN_MAX)


def cancels_moves(level: int) -> bool:
    """Return whether a shard move can be canceled until its freeze, and a lost group can be abandoned."""
    return level >= 4


def stores_previous_passwords(level: int) -> bool:
    """Return whether a group's user table has the passwords that stay valid for a grace period."""
    return level >= 4


def stores_limits(level: int) -> bool:
    """Return whether a group's user table has rate limits and quotas."""
    return level >= 5


def records_losses(level: int) -> bool:
    """Return whether the controllers record finished moves and the revision floor."""
    return level >= 5


def marks_old_workers(level: int) -> bool:
    """Return whether a worker that does not support partitions leaves a mark in a queue that has some."""
    return level >= 5
