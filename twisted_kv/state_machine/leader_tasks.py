"""Background tasks that a state machine requests from its leader (replica/tasks/reconciler).

Tasks are derived from the state. A task is done when its result is applied from the log; then the state no longer
requests it. Repeating a task does no harm.
"""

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
    """Fetch a user table newer than version ``users``, but no configuration.

    This keeps the users up to date while a shard move may block the next configuration.
    """

    users: int


class Pull(msgspec.Struct, frozen=True):
    """Fetch the next chunk of a shard from its source group, log Install, and continue with the next ones.

    Attributes:
        shard, num: the shard, and the number of the configuration that assigned it to this group. The source group's
            copy is identified by (shard, source.num).
        source, endpoints, chunk, cursor: as in ``Pulling``.
        freeze: whether to ask the source to stop serving the shard, so that the last changes can be copied.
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
    """Log Freeze for an outgoing (HANDING) shard if it blocks a configuration and its destination is unresponsive."""

    shard: int
    num: int
    destination: ShardOwner


class AskDrop(msgspec.Struct, frozen=True):
    """Ask the source group to delete its copy (shard, num) of a shard that has moved here, then log Dropped."""

    shard: int
    num: int
    source: ShardOwner
    endpoints: tuple[str, ...]


class TakenCopy(msgspec.Struct, frozen=True):
    """This group's copy (shard, num) of a shard that has been reassigned to ``destination``."""

    shard: int
    num: int
    destination: ShardOwner


class DropTaken(msgspec.Struct, frozen=True):
    """Log Drop for each of these shard copies once its destination has received the data.

    Normally the destination requests the deletion. This task covers the cases in which that request may never arrive:
    this group was recovered and its lost servers had already answered the request, or the destination was abandoned.
    """

    copies: tuple[TakenCopy, ...]


class InitCluster(msgspec.Struct, frozen=True):
    """Create the cluster, with a random id."""


Task = NextConfiguration | FollowUsers | Pull | HandOver | AskDrop | DropTaken | InitCluster
