"""The commands by which backups follow a cluster's changes (docs/internals/archive.md).

A shard that has *readers* records each change of a key in its *journal*, until all of them have acknowledged it. Every
change has a *stamp*, and the changes up to any stamp form a state that the cluster could have had.
"""

from typing import Annotated, Final

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import SHARDS_MAX
from twisted_kv.state_machine.commit_commands import Stamp, TransactionId
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.rows import Value

CLIENT_STEP_MAX: Final = 1 << 20
"""One request of a client raises a group's stamp by at most this, so that a wrong one cannot exhaust the numbers."""
READERS_MAX: Final = 16
BRIEF_READER: Final = "backup-"
"""The prefix of the readers of full backups, which are removed sooner if they fall silent."""

ReaderName = Annotated[str, msgspec.Meta(max_length=100)]
Positions = Annotated[dict[int, Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(max_length=SHARDS_MAX)]


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What has caused a change.

    Attributes:
        user: "" in a cluster without users, and None for an expiry or an eviction.
        transaction: identifies a cross-shard transaction in all its shards. It is empty for other changes.
        at: this member's clock when it applied the change, or 0 if it has received the result instead. It is not
            replicated.
    """

    stamp: int = 0
    user: str | None = None
    transaction: tuple[int, ...] = ()
    at: float = 0.0


class JournalEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The change of one key. A key with a lease counts as absent, as it does in a backup.

    Attributes:
        new, old: its records (keys/records), which may be packed, or None if it is absent.
        ttl_ms: its new time to live, or 0 for none. If it keeps the earlier one, this is the rest of that, negated.
        old_ttl_ms: the rest of its earlier time to live, or 0.
        is_first_half: whether it only has ``old`` for the next entry, since a message could not hold both records.
    """

    origin: Origin
    revision: int
    key: str
    new: Value | None
    old: Value | None
    ttl_ms: int = 0
    old_ttl_ms: int = 0
    is_first_half: bool = False


class Reader(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reader of a journal.

    Attributes:
        position: the number of the last entry that it no longer needs.
        stored: the stamp up to which it has stored the changes, or at first, the stamp at which it was added.
    """

    position: int
    stored: int


class JournalState(msgspec.Struct, frozen=True, array_like=True):
    """A journal without its entries.

    Attributes:
        last: the number of the last entry. Each new reader skips a number, so that it is never 0 again.
        stamp: the group's stamp at the last AdvanceJournals.
        locks: for each lock that existed then, a stamp below which its transactions cannot commit.
    """

    last: int = 0
    stamp: int = 0
    readers: dict[str, Reader] = {}
    locks: tuple[tuple[TransactionId, int], ...] = ()


class AdvanceJournals(msgspec.Struct, frozen=True, array_like=True, tag="J"):
    """Raise the group's stamp, and acknowledge entries. Result: Done(True).

    Attributes:
        positions, stored: as in Reader. Only the shards in ``positions`` learn the new stamp.
        opens: whether the reader is added to the shards that lack it, at their current position. If a shard has
            READERS_MAX, it replaces the oldest reader of a full backup, which has probably been killed.
        sealed: a stamp that the reader has seen sealed. A shard that has not passed it was rolled back.
    """

    reader: ReaderName
    stamp: Stamp
    positions: Positions
    stored: Stamp = 0
    opens: bool = False
    sealed: Stamp = 0


class CloseJournals(msgspec.Struct, frozen=True, array_like=True, tag="K"):
    """Remove a reader from these shards. Result: Done(True)."""

    reader: ReaderName
    shards: tuple[int, ...]


class JournalRequest(msgspec.Struct, frozen=True, array_like=True):
    """Log a command for all shards that a leader has, and read their journals. Answer: JournalPage.

    Attributes:
        advance: its ``positions`` may omit shards, and may include those of other groups.
        after: the last entry that the reader has of each shard. The default is its acknowledged position.
        bytes_max: the approximate size of the entries. With 0, none is returned.
        closes: whether to remove the reader instead.
    """

    gid: int
    cluster: str
    reader: ReaderName = ""
    advance: AdvanceJournals | None = None
    after: Positions = {}
    bytes_max: int = 0
    closes: bool = False


class ShardJournal(msgspec.Struct, frozen=True, array_like=True):
    """The entries of a shard after the position ``after`` and up to ``last``.

    Attributes:
        reader: the state of the reader that has asked, or None if the shard does not have it.
        readers: the names of all readers.
        entries: each with its number.
        floor: no later entry will have a lower stamp. It is 0 if later entries exist already.
    """

    reader: Reader | None
    readers: tuple[str, ...]
    after: int = 0
    last: int = 0
    entries: list[tuple[int, JournalEntry]] = []
    floor: int = 0


class JournalPage(msgspec.Struct, frozen=True, array_like=True, tag="jp"):
    """The answer to a JournalRequest. Shards that are moving here or that a long command has reserved are omitted.

    Attributes:
        now: the clock that ``Origin.at`` refers to.
        quotas: the quotas, if one of them is a cache.
        has_more: whether entries were left for another request.
        exact_since: when this leader had applied the entries of all earlier ones, or None if it has not. A change with
            an earlier ``Origin.at`` may be older than that, since the member was replaying or following the log.
    """

    stamp: int
    now: float
    shards: dict[int, ShardJournal]
    quotas: tuple[Quota, ...] = ()
    has_more: bool = False
    exact_since: float | None = None


JOURNAL_REQUESTS: Codec[JournalRequest] = Codec(JournalRequest, 1 << 20)
