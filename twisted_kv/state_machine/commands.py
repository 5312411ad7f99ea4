"""Commands and queries of the state machines, with their results.

*Commands* are log entries, and *queries* are answered from the applied state. A command contains all the input that it
needs, such as a configuration or a shard's data. If its effect depended on anything but the log and the state, the
replicas would diverge.

A *copy* is the data that one group stores for one shard. It is identified by (shard, num), where ``num`` is the number
of the configuration that assigned the shard to the group.

The ``cluster`` field is the ID of the cluster that the sender intends to reach, because an address may belong to
another cluster by mistake. The server that receives the request checks this field; it has no meaning in the log. It is
empty if the sender does not know the ID.

The ``stamp`` of a page is the group's stamp when it was sent (transport/stamps).
"""

from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import COMMAND_BYTES_MAX, SHARDS_MAX
from twisted_kv.common.entry import Entry as Entry
from twisted_kv.state_machine.batch_commands import CommitBatch, ExchangeBatch, ResolveBatch
from twisted_kv.state_machine.commit_commands import CommitSteps, Stamp
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.fragments import Fragment
from twisted_kv.state_machine.journal_commands import AdvanceJournals, CloseJournals
from twisted_kv.state_machine.members import Members
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install
from twisted_kv.state_machine.outcomes import LOCKED as LOCKED
from twisted_kv.state_machine.outcomes import UNDECIDED as UNDECIDED
from twisted_kv.state_machine.outcomes import Done as Done
from twisted_kv.state_machine.outcomes import ErrorOutcome as ErrorOutcome
from twisted_kv.state_machine.outcomes import Expired as Expired
from twisted_kv.state_machine.outcomes import Outcome as Outcome
from twisted_kv.state_machine.outcomes import Undecided as Undecided
from twisted_kv.state_machine.outcomes import WrongGroup as WrongGroup
from twisted_kv.state_machine.quotas import EvictKeys, SetQuotaUsage
from twisted_kv.state_machine.revisions import RaiseRevisions
from twisted_kv.state_machine.users import Users
from twisted_kv.state_machine.write_operation import Operation as Operation

OPERATIONS_PER_REQUEST_MAX: Final = 10_000
RANGES_PER_REQUEST_MAX: Final = 1000
SCAN_BYTES_MAX: Final = 1 << 16
LOGGED_CHARACTERS_MAX: Final = 100
LOGGED_PREFIXES_MAX: Final = 20

# ── commands of a group ────────────────────────────────────────────────────────────────────────────


class Write(msgspec.Struct, frozen=True, array_like=True, tag="w"):
    """Execute operations in order. Result: a tuple with one Outcome for each operation.

    Attributes:
        caller: the user whose permissions apply (state_machine/users).
        decide_in_ms: how soon the most urgent of the request's cross-shard transactions must be decided, or 0 if that
            is unknown. The leader may hold the request for half of this time. It has no meaning in the log.
        stamp: the highest stamp that the client has seen.
    """

    operations: tuple[Operation, ...]
    caller: str = ""
    cluster: str = ""
    decide_in_ms: int = 0
    stamp: Stamp = 0


class Begin(Write, frozen=True, array_like=True, tag="b"):
    """A Write that contains one large cross-shard transaction, and forces it to use two-phase commit.

    Two-phase commit is then used even if this group serves all the shards. Only a leader creates this command.
    """


class Open(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    """Open a session in each of these shards. Result: a tuple with Done(session number) or WrongGroup for each shard.

    Attributes:
        nonce: 16 random bytes; a repeated command with the same nonce finds the same sessions.
        caller: the user who opens the sessions; only this user can use them.
    """

    shards: Annotated[tuple[int, ...], msgspec.Meta(max_length=SHARDS_MAX)]
    nonce: bytes
    caller: str = ""
    cluster: str = ""


class Configure(msgspec.Struct, frozen=True, array_like=True, tag="c"):
    """Apply a configuration.

    The command is ignored if the configuration is not the next one, or if an unfinished shard move blocks it.

    Attributes:
        cluster: the ID of the controllers' cluster. A group accepts only the first ID that it receives.
        mine: whether the controllers have registered this group as the owner of its gid. If not, the configuration's
            entry for that gid refers to other servers.
        is_outdated: whether this group was recovered, and newer configurations already existed when it was registered
            as the gid's owner. The group then serves nothing under this configuration, because other groups may have
            taken over its shards.
        revision_floor: the number from which a recovered group continues its revisions and session numbers.
        skips: whether the configuration is applied even if it is not the next one, because no group has had this gid
            until then.
    """

    cluster: str
    configuration: Configuration
    mine: bool
    is_outdated: bool = False
    revision_floor: int = 0
    skips: bool = False


class AdoptUsers(msgspec.Struct, frozen=True, array_like=True, tag="u"):
    """Replace the group's copy of the user table. ``cluster`` is as in Configure.

    The command is ignored unless the table is newer than the current one, or restores the previous passwords, rate
    limits or quotas that the group discarded while it was at a lower feature level.
    """

    cluster: str
    users: Users


class AdoptControllers(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    """Store the controllers' new endpoints after their membership has changed.

    ``num`` counts those changes (``Members.num``), and the command is ignored unless it is higher than the stored
    count. ``cluster`` is as in Configure.
    """

    cluster: str
    num: int
    endpoints: tuple[str, ...]


class CloseSessions(msgspec.Struct, frozen=True, array_like=True, tag="x"):
    """Delete the sessions of a client that is closing. Result: Done(the number of sessions that existed).

    Each session is given as (shard, session number). ``caller`` is as in Open.
    """

    sessions: Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=SHARDS_MAX)]
    caller: str = ""
    cluster: str = ""


class EvictSessions(msgspec.Struct, frozen=True, array_like=True, tag="e"):
    """Delete idle sessions. Result: Done(the number of sessions deleted).

    Each session is given as (shard, session number, last use). A session that has been used again since then is kept.
    """

    sessions: tuple[tuple[int, int, int], ...]


class AdvanceClock(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag="k"):
    """Advance the group's clock from ``since`` to ``now``, in ms, and delete the keys that have expired.

    Result: Done(True), or Done(False) if the clock is not at ``since``.

    If ``shards`` is not empty, only those shards advance now, and the remaining shards catch up in a later log entry.
    """

    since: int
    now: int
    shards: tuple[int, ...] = ()


class KeepHistory(msgspec.Struct, frozen=True, array_like=True, tag="h"):
    """Start or stop recording the changes of these shards for watches (keys/history).

    Result: Done(True). Shards that are not served here are left out.

    If ``ranges`` is given, recording starts for these ranges, or stops for all other keys. A shard
    starts to record only the ranges that can contain its keys.
    """

    shards: Annotated[tuple[int, ...], msgspec.Meta(max_length=SHARDS_MAX)]
    is_kept: bool = True
    ranges: tuple[tuple[str, str | None], ...] | None = None


class SetMembers(msgspec.Struct, frozen=True, array_like=True, tag="m"):
    """Change the membership of a group or of the controllers.

    The state machine passes this command back to the replica, which stores the membership (replica/membership/epochs).

    Result: Done(True), or Done(False) if ``members`` was not derived from the current membership.
    """

    members: Members


class RaiseLevel(msgspec.Struct, frozen=True, array_like=True, tag="l"):
    """Raise the feature level to one that every member supports. Result: Done(True) if the level was lower before.

    Both groups and controllers use this command. ``version`` is the leader's version of twisted-kv.
    """

    level: int
    version: str


class SetFull(msgspec.Struct, frozen=True, array_like=True, tag="z"):
    """Mark the group as full, so that it refuses writes that add data, or clear that mark. Result: Done(True).

    The rules for a full group are in state_machine/keys/growth.

    Attributes:
        gid, limit_bytes: the group and its servers' memory limit, for the error message. A limit of 0 means that the
            group is no longer full.
        has_reserve: whether locks and queues may still grow, using memory that is reserved for them. None means
            that they may not, but that workers may still take jobs. That needs SAFE_DEFAULTS_LEVEL.
        reserve_end_bytes: the estimated data size at which the leader stops locks and queues from growing too.
    """

    gid: int = 0
    limit_bytes: int = 0
    has_reserve: bool | None = True
    reserve_end_bytes: int = 0


GroupCommand = (
    Write
    | Open
    | Configure
    | Install
    | Freeze
    | Drop
    | Dropped
    | AdoptUsers
    | AdoptControllers
    | CloseSessions
    | EvictSessions
    | AdvanceClock
    | KeepHistory
    | RaiseRevisions
    | SetMembers
    | RaiseLevel
    | CommitSteps
    | SetFull
    | SetQuotaUsage
    | EvictKeys
    | Begin
    | Fragment
    | ExchangeBatch
    | CommitBatch
    | ResolveBatch
    | AdvanceJournals
    | CloseJournals
)

GROUP_COMMANDS: Codec[GroupCommand] = Codec(GroupCommand, COMMAND_BYTES_MAX)

# ── queries: answered from applied state ───────────────────────────────────────────────────────────


class Read(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """Read keys. Result: a tuple with Done(value or None), WrongGroup or ErrorOutcome for each key.

    If ``entries`` is true, each key's Entry (state_machine/keys/records) is returned instead of its value.

    If ``permissions`` is true, no keys are read, and the result is Done(the served shards) followed by Done(the
    prefixes that the caller may write).

    ``versions`` is empty, or has the version that the client knows of each key, or 0 (``KeyTable.version_of``). A key
    that still has this version gives UNCHANGED, and another absent key gives Done(its version).
    """

    keys: Annotated[tuple[str, ...], msgspec.Meta(max_length=OPERATIONS_PER_REQUEST_MAX)]
    caller: str = ""
    cluster: str = ""
    entries: bool = False
    permissions: bool = False
    versions: Annotated[tuple[int, ...], msgspec.Meta(max_length=OPERATIONS_PER_REQUEST_MAX)] = ()


UNCHANGED: Final = Done(True)


class Scan(msgspec.Struct, frozen=True, array_like=True, tag="s"):
    """Read the next keys of a shard in ascending order. Result: Scanned or WrongGroup.

    Attributes:
        after: the last key of the previous call; None: start with the first key.
        bytes_max: approximate size of the returned keys and values.
        caller: the user who reads; keys that this user may not read are left out.
    """

    shard: int
    after: str | None
    bytes_max: int
    caller: str = ""
    cluster: str = ""


class Scanned(msgspec.Struct, frozen=True, array_like=True, tag="sa"):
    """A chunk of a shard's keys and their values.

    Attributes:
        keys: the keys, in ascending order.
        values: the corresponding values, each a str or bytes.
        last: whether this is the shard's last chunk.
        ends: for keys with a time to live or a lease, the milliseconds until they expire and their lease ID (0 if
            none).
    """

    keys: tuple[str, ...]
    values: tuple[Any, ...]
    last: bool
    ends: Mapping[str, tuple[int | None, int]] = {}
    stamp: int = 0


KeyRange = tuple[str, str | None]
"""The first key, and the key before which the range ends; None: it has no end."""


RangeContent = Literal["items", "keys", "count", "entries", "usage", "sizes", "occupied"]
"""What a range read returns: keys and values, keys only, a count, entries, the Usage, or the RangeSizes."""


class DatabaseUsage(NamedTuple):
    """The number of keys in a Redis database, how many of them expire, and the sum of their remaining times to live."""

    keys: int = 0
    expiring: int = 0
    left_ms: int = 0


class Usage(msgspec.Struct, array_like=True):
    """The key counts and memory use of a set of shards.

    Attributes:
        databases: the counters of each non-empty Redis database, by the database's key prefix.
        need_bytes, capacity_bytes: the memory that the data need, and the capacity of their groups (0: unlimited).
    """

    databases: dict[str, DatabaseUsage] = {}
    need_bytes: int = 0
    capacity_bytes: int = 0

    def add(self, prefix: str, more: DatabaseUsage) -> None:
        """Add to the counters of a database."""
        keys, expiring, left_ms = self.databases.get(prefix, DatabaseUsage())
        self.databases[prefix] = DatabaseUsage(keys + more.keys, expiring + more.expiring, left_ms + more.left_ms)


class RangeSizes(msgspec.Struct, array_like=True):
    """The sizes of the keys in one page. A size is the number of bytes in a key's name and value.

    Attributes:
        prefixes: each prefix one level down (key_prefixes) → the number and total size of its keys.
        bytes: the total size, including keys without such a prefix.
        largest: key → size, for the largest keys that are not pages of Redis collections.
        collections: the key of a Redis collection → the total size of its pages.
    """

    prefixes: dict[str, tuple[int, int]] = {}
    bytes: int = 0
    largest: dict[str, int] = {}
    collections: dict[str, int] = {}


_LoggedText = Annotated[str, msgspec.Meta(max_length=LOGGED_CHARACTERS_MAX)]


class RestoreReport(msgspec.Struct, frozen=True, array_like=True):
    """A description of a restore, sent for the server's log because a restore's writes look like ordinary writes.

    Attributes:
        backup: the time of the backup.
        written, deleted: the numbers of keys, planned or final.
    """

    stage: Literal["started", "finished"]
    backup: _LoggedText
    prefixes: Annotated[tuple[_LoggedText, ...], msgspec.Meta(max_length=LOGGED_PREFIXES_MAX)]
    written: int
    deleted: int


class OtherRange(msgspec.Struct, frozen=True, array_like=True):
    """An additional range in a ReadRange, with the same fields. Empty ``shards`` means the ReadRange's shards."""

    start: str
    end: str | None
    reverse: bool
    keys_max: int
    what: RangeContent
    shards: Annotated[tuple[int, ...], msgspec.Meta(max_length=SHARDS_MAX)] = ()


class ReadRange(msgspec.Struct, frozen=True, array_like=True, tag="rr"):
    """Read keys in order. Result: RangePage.

    Attributes:
        shards: the shards to read.
        start, end: a KeyRange.
        reverse: whether the last keys come first.
        keys_max: the maximum number of keys in the page, up to PAGE_KEYS_MAX.
        bytes_max: approximate size of the page; a single value may be larger.
        what: "items" returns keys and values, "entries" keys and entries, "keys" only keys, and "count" only their
            number. "usage" returns the shards' Usage as the only value; the range then only determines which locks to
            wait for. "sizes" returns the encoded RangeSizes and the approximate number of keys in later pages. It
            reports the ``keys_max`` largest keys, and the prefixes one level below the first ``length_max`` characters.
            "occupied" returns the shards that have keys in the range as values, and reports a shard as missing if that
            is unknown.
        caller: the user who reads; keys that this user may not read are left out.
        others: ranges to read at the same moment.
        by_follower: whether a follower may answer, too (replica/handlers/follower_reads).
        length_max: with "items" and without ``others``, the length to which values may be truncated; 0: no limit.
        restore: a report for the leader's server log, sent in a query without shards.
    """

    shards: Annotated[tuple[int, ...], msgspec.Meta(max_length=SHARDS_MAX)]
    start: str
    end: str | None
    reverse: bool
    keys_max: int
    bytes_max: int
    what: RangeContent
    caller: str = ""
    cluster: str = ""
    others: Annotated[tuple[OtherRange, ...], msgspec.Meta(max_length=RANGES_PER_REQUEST_MAX)] = ()
    by_follower: bool = False
    length_max: int = 0
    restore: RestoreReport | None = None


class RangePage(msgspec.Struct, frozen=True, array_like=True, tag="rp"):
    """One page of the result of a ReadRange.

    Attributes:
        keys: the keys, in the requested order.
        values: the corresponding values; empty if only keys were requested.
        count: number of keys.
        rest: the range that is left to read, or None if this is the last page.
        missing: requested shards that this group does not serve.
        others: the pages for ``ReadRange.others``, in the same order. If the response reaches its size limit, the last
            pages are omitted, and their ranges must be requested again. None if no other ranges were requested, or if
            the server does not support the field.
        is_locked: whether a transaction has locked a key of the page. If so, all shards are reported as ``missing``.
        permissions: the fingerprint of the prefixes that the caller may read (readable_ranges), from each group that
            has contributed to the page. It is empty if there is no caller, or the server does not know the field.
        is_forbidden: whether the page is empty because the caller may not read any key with the range's prefix.
    """

    keys: tuple[str, ...]
    values: tuple[Any, ...]
    count: int
    rest: KeyRange | None
    missing: tuple[int, ...] = ()
    others: tuple[RangePage, ...] | None = None
    is_locked: bool = False
    permissions: tuple[int, ...] = ()
    is_forbidden: bool = False
    stamp: int = 0


class ReadSteps(msgspec.Struct, frozen=True, array_like=True, tag="rt"):
    """Execute a transaction that only reads, without an entry in the log. Result: Done(encoded result) or ErrorOutcome.

    Attributes:
        key: any key of the shard.
        transaction: encoded, as in an Operation.
        is_cross_shard: whether it has keys of several shards. The result is WrongGroup unless the group serves all.
        versions: if not None, the result of a cross-shard transaction is Done((versions, encoded result)), or UNCHANGED
            if the versions are equal to these. There is one for each shard.
    """

    key: str
    transaction: bytes
    caller: str = ""
    cluster: str = ""
    is_cross_shard: bool = False
    versions: Annotated[tuple[int, ...], msgspec.Meta(max_length=SHARDS_MAX)] | None = None


class ReadAt(msgspec.Struct, frozen=True, array_like=True, tag="ra"):
    """Read keys of one shard in order, as they were at a revision. Result: PageAt, WrongGroup or ErrorOutcome.

    Attributes:
        start, end: a KeyRange, all of which the caller must be allowed to read. ``start`` selects the shard.
        revision: the revision to read at; 0 for the current one.
        keys_max: the maximum number of keys in the page. It can have fewer, because its size is limited too.
        reverse: whether the last keys come first.
        lacks_values: whether the entries have empty values.
    """

    start: str
    end: str
    revision: int = 0
    keys_max: int = 0
    reverse: bool = False
    lacks_values: bool = False
    caller: str = ""
    cluster: str = ""


class PageAt(msgspec.Struct, frozen=True, array_like=True, tag="at"):
    """The first keys of a range at a revision. It is empty if the shard cannot be read at that revision.

    Attributes:
        count: number of all keys in the range.
        oldest, present: the first and the last revision at which the shard can be read.
        bytes: the current size of all keys and values in the shard.
    """

    entries: tuple[Entry, ...]
    count: int
    oldest: int
    present: int
    bytes: int = 0
    stamp: int = 0


class ShardPosition(msgspec.Struct, frozen=True, array_like=True):
    """A position in a shard's history of changes.

    The position comes after all changes with a lower revision, and after the changes in ``revision`` to keys up to and
    including ``key``.

    Attributes:
        revision: the revision, or FROM_NOW_ON to receive only future changes.
    """

    shard: int
    revision: int
    key: str = ""


FROM_NOW_ON: Final = -1


class ReadChanges(msgspec.Struct, frozen=True, array_like=True, tag="wa"):
    """Read the changes of keys after these positions. The answer may wait until there are some. Result: ChangesPage.

    Attributes:
        start, end: a KeyRange.
        caller: changes of keys that this user may not read are left out.
        ranges: if not empty, only keys in these ranges are watched. They ascend and do not overlap
            (key_ranges.merge_ranges).
        seconds: the longest time to wait for changes. 0, or more than the server allows, means the server's limit.
        expectation: the read permissions that the client expects to have (readable_ranges). If the caller's actual
            permissions differ, the server responds without waiting.
        is_selective: whether only the watched ranges need to be recorded. An older client could resync needlessly.
    """

    positions: Annotated[tuple[ShardPosition, ...], msgspec.Meta(max_length=SHARDS_MAX)]
    start: str
    end: str | None
    caller: str = ""
    cluster: str = ""
    ranges: tuple[KeyRange, ...] = ()
    seconds: float = 0.0
    expectation: int = 0
    is_selective: bool = False


class ShardChange(msgspec.Struct, frozen=True, array_like=True):
    """A change to one key. ``new`` and ``old`` are its entries after and before, or None where it did not exist."""

    shard: int
    revision: int
    key: str
    new: Entry | None
    old: Entry | None


class ChangesPage(msgspec.Struct, frozen=True, array_like=True, tag="cp"):
    """Changes in several shards. Each shard's changes are in order.

    Attributes:
        positions: the position after these changes, for each shard that is served here.
        lost: shards whose history begins after the requested position.
        missing: shards that this group does not serve.
        revisions: the current revision of each shard in ``positions``, in the same order.
        readable: the prefixes that the caller may read; the page has all their changes after the requested positions.
            None if there is no caller.
    """

    changes: tuple[ShardChange, ...]
    positions: tuple[ShardPosition, ...]
    lost: tuple[int, ...] = ()
    missing: tuple[int, ...] = ()
    revisions: tuple[int, ...] = ()
    readable: tuple[str, ...] | None = None
    stamp: int = 0


# ── codecs of requests from the network ────────────────────────────────────────────────────────────


class _RawOperation(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of an Operation, not decoded."""

    verb: msgspec.Raw
    key: msgspec.Raw
    value: msgspec.Raw


class _RawWrite(msgspec.Struct, frozen=True, array_like=True, tag="w"):
    operations: Annotated[tuple[_RawOperation, ...], msgspec.Meta(max_length=OPERATIONS_PER_REQUEST_MAX)]


_decode_raw = msgspec.msgpack.Decoder(_RawWrite).decode
_CONTAINER_BYTES: Final = frozenset([*range(0x80, 0xA0), *range(0xDC, 0xE0)])


def _refuse_containers(packed: memoryview) -> None:
    """Raise Malformed if any value in an encoded Write is an array or a map, without decoding the values.

    The decoder alone would accept them, because ``rows.Value`` is Any at run time. A small request could then contain a
    dict whose keys all have the same hash, which takes very long to build, or many empty lists, which need much more
    memory than the request.
    """
    for operation in _decode_raw(packed).operations:
        if memoryview(operation.value)[0] in _CONTAINER_BYTES:
            raise Malformed("a value is text or bytes")


WRITES: Codec[Write] = Codec(Write, COMMAND_BYTES_MAX, _refuse_containers)
OPENS: Codec[Open] = Codec(Open, 1 << 16)
CLOSE_SESSIONS: Codec[CloseSessions] = Codec(CloseSessions, 1 << 17)
READS: Codec[Read] = Codec(Read, COMMAND_BYTES_MAX)
SCANS: Codec[Scan | ReadRange | ReadSteps | ReadAt] = Codec(Scan | ReadRange | ReadSteps | ReadAt, SCAN_BYTES_MAX)
RANGE_SIZES: Codec[RangeSizes] = Codec(RangeSizes, COMMAND_BYTES_MAX)
WATCHES: Codec[ReadChanges] = Codec(ReadChanges, 1 << 20)


class _TextOperation(Operation, frozen=True, array_like=True):
    value: str | None


class _TextWrite(Write, frozen=True, array_like=True, tag="w"):
    operations: Annotated[tuple[_TextOperation, ...], msgspec.Meta(max_length=OPERATIONS_PER_REQUEST_MAX)]


TEXT_WRITES: Codec[_TextWrite] = Codec(_TextWrite, COMMAND_BYTES_MAX)


def decode_write(body: object) -> Write:
    """Decode a write request, possibly as a subclass of Write. Raises Malformed as ``WRITES`` does.

    ``WRITES`` looks at the type of each value before it decodes it, which takes longer than the decoding. Nearly all
    requests have only text, so a decoder that accepts nothing else is tried first.
    """
    try:
        return TEXT_WRITES.decode(body)
    except Malformed:
        return WRITES.decode(body)
