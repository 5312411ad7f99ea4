"""Background tasks that a state machine requests from its leader (replica/tasks/reconciler).

Tasks are derived from the state. A task is done when its result is applied from the log; then the state no longer
requests it. Repeating a task does no harm.
"""

from __future__ import annotations

import msgspec

from twisted_kv.state_machine.configuration import ShardOwner
from twisted_kv.state_machine.rows import Cursor


class NextConfiguration(msgspec.Struct, frozen=True):
    """Fetch configuration ``num`` from the controllers and log Configure.

    If a user table newer than version ``users`` arrives first, log AdoptUsers.
    """

    num: int
    users: int = 0


class FollowUsers(msgspec.Struct, frozen=True):
    """Fetch only a user table newer than version ``users``, since a move may block the next configuration."""

    users: int


class Pull(msgspec.Struct, frozen=True):
    """Fetch the next chunk of a shard from its source group, log Install, and continue with the next ones.

    Attributes:
        shard, num: the copy in this group; in the source group it is (shard, source.num).
        source, endpoints, chunk, cursor: as in ``Pulling``.
        freeze: request the freeze of the shard.
        is_rescue: as in ``Pulling``.
    """

    shard: int
    num: int
    source: ShardOwner
    endpoints: tuple[str, ...]
    chunk: int
    cursor: Cursor
    freeze: bool
    is_rescue: bool = False


class HandOver(msgspec.Struct, frozen=True):
    """Log Freeze for a copy that is HANDING if it blocks a configuration and its destination stays unresponsive."""

    shard: int
    num: int
    destination: ShardOwner


class AskDrop(msgspec.Struct, frozen=True):
    """Have the source group delete its copy (shard, num), then log Dropped."""

    shard: int
    num: int
    source: ShardOwner
    endpoints: tuple[str, ...]


class TakenCopy(msgspec.Struct, frozen=True):
    """The copy of a shard that was given to ``destination``."""

    shard: int
    num: int
    destination: ShardOwner


class DropTaken(msgspec.Struct, frozen=True):
    """Log Drop for each of these copies that its destination has received.

    This is for copies whose deletion may never be requested: the lost servers of a recovered group may already have
    answered that request, or the destination may have been abandoned.
    """

    copies: tuple[TakenCopy, ...]


class InitCluster(msgspec.Struct, frozen=True):
    """Create the cluster, with a random id."""


Task = NextConfiguration | FollowUsers | Pull | HandOver | AskDrop | DropTaken | InitCluster
