"""Commands and queries that move a shard to another group (state_machine/shards/migration)."""

from typing import Final, Literal

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.state_machine.configuration import NO_GROUP, ShardOwner
from twisted_kv.state_machine.rows import BEGINNING, Cursor
from twisted_kv.state_machine.runs import Run

PULL_FORMAT: Final = 6
"""The format of the rows in a move. A server of version 0.5 checks it."""


class Rescue(msgspec.Struct, frozen=True, array_like=True):
    """The group from which to copy a shard when the shard's original source has been abandoned."""

    source: ShardOwner
    endpoints: tuple[str, ...]


class Install(msgspec.Struct, frozen=True, array_like=True, tag="i", omit_defaults=True):
    """Store a chunk of a shard that this group is pulling. Ignored unless it is the next chunk.

    Attributes:
        shard, num: the shard, and the number of the configuration that assigned it to this group.
        chunk: number of the chunk, from 0.
        runs, cursor, caught_up, last, total_bytes: as in PullAnswer.
        rescue: if given, discard all earlier chunks and continue with this source.
    """

    shard: int
    num: int
    chunk: int
    runs: tuple[Run, ...]
    cursor: Cursor
    caught_up: bool
    last: bool
    total_bytes: int
    rescue: Rescue | None = None


class Freeze(msgspec.Struct, frozen=True, array_like=True, tag="f", omit_defaults=True):
    """Stop serving an outgoing shard, so that its last changes can be copied. Its phase goes from HANDING to LEAVING.

    If ``spares_transactions`` is true, the command is ignored while the shard has a lock or coordinates a transaction.
    A destination at a lower feature level cannot accept the rows for those, and they could never be deleted once the
    shard is frozen.

    From feature level 4 on, ``destination`` is the destination of the move that the controllers have committed.
    """

    shard: int
    num: int
    spares_transactions: bool = False
    destination: ShardOwner | None = None


class Drop(msgspec.Struct, frozen=True, array_like=True, tag="d"):
    """Delete this group's copy of a shard that its destination has stored. Its phase goes from LEAVING to ABSENT.

    The result is Done(True) if the copy is deleted, now or earlier. It is Done(False) if the copy is not frozen yet,
    and the sender must then retry later. It is an ErrorOutcome if the shard is moving to a group other than
    ``destination``.

    ``gid`` and ``destination`` are as in PullRows. ``gid`` has no meaning in the log.
    """

    shard: int
    num: int
    gid: int = NO_GROUP
    destination: int = NO_GROUP
    cluster: str = ""


class Dropped(msgspec.Struct, frozen=True, array_like=True, tag="p"):
    """Record that the source group has deleted its copy, so it need not be asked again."""

    shard: int
    num: int


class PullRows(msgspec.Struct, frozen=True, array_like=True, tag="pl"):
    """Read the next rows of a moving shard, for the destination group.

    Result: PullAnswer, or ErrorOutcome if the configuration gave the shard to another group than ``destination``.

    Attributes:
        shard, num: the shard, and the number of the configuration that assigned it to the source group.
        cursor: how much the destination has copied.
        bytes_max: approximate size of the rows; a single row may be larger.
        freeze: whether the source should stop serving the shard and return the last changes.
        gid: the source group. If the address belonged to another group by mistake, that group would answer "gone" for
            a copy that it never had. 0: not checked.
        destination: the destination group; 0: not given, which servers with authentication refuse.
        level: the destination's feature level. It gets no rows below LEVEL_MIN, because its members could not store
            them.
        holder: the destination group, with the configuration that assigned the shard to it.
        is_rescue: whether the destination replaces an abandoned group, for which the copy was frozen.
        is_early: whether the destination is still copying other shards. If so, even a small shard is not frozen yet.
    """

    shard: int
    num: int
    cursor: Cursor
    bytes_max: int
    freeze: bool
    gid: int = NO_GROUP
    destination: int = NO_GROUP
    cluster: str = ""
    format: int = PULL_FORMAT
    level: int = 0
    holder: ShardOwner | None = None
    is_rescue: bool = False
    is_early: bool = False


class PullAnswer(msgspec.Struct, frozen=True, array_like=True, tag="pb"):
    """The next rows of a moving shard, or the reason why there are none yet.

    ``state`` is one of the following:

    - "rows": the rows come from a frozen shard.
    - "ahead": the rows come from a shard that is still being served. Only the leader's response is valid.
    - "wait": the source is not ready, usually because it has not applied the configuration yet. Ask again later.
    - "gone": the source has deleted its copy, which means that the destination has already stored the shard.
    - "sorting" (only within the server): ask again in the next reactor iteration.
    - "handing" (only within the server): commit the move, log Freeze, and then ask again.

    Attributes:
        state: the kind of response, as listed above.
        runs: encoded rows of the copy in the source group. A chunk contains each row at most once.
        cursor: the cursor for the next request.
        caught_up: whether there are no more rows at the moment.
        last: whether no more rows will follow, because the copy is frozen. With "wait", whether this group has the
            whole copy and is keeping it.
        total_bytes: size of all keys and values of the copy.
        identity: with "gone", the identity of the responding group. Another group with the same gid would also respond
            "gone", although it never had the copy.
        need_bytes: the estimated memory of the copy.
    """

    state: Literal["rows", "ahead", "sorting", "handing", "wait", "gone"]
    runs: tuple[Run, ...] = ()
    cursor: Cursor = BEGINNING
    caught_up: bool = False
    last: bool = False
    total_bytes: int = 0
    identity: str = ""
    need_bytes: int = 0


DROPS: Codec[Drop] = Codec(Drop, 1 << 12)
PULLS: Codec[PullRows] = Codec(PullRows, 1 << 16)
