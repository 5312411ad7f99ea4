"""The messages between the members of a group. transport/protocol lists their verbs."""

from typing import Literal

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import WIRE_BODY_BYTES_MAX
from twisted_kv.state_machine.members import Membership
from twisted_kv.state_machine.rows import RowKey
from twisted_kv.state_machine.runs import Run

Phase = Literal["waiting", "member", "removed"]
"""Whether a directory has never been a group member, is one now, or used to be one."""


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """A server's description of itself for its group, sent as both request and answer (membership/handshakes).

    Attributes:
        kind: "controller" or "group".
        gid: its group's ID, or 0 for a controller.
        node: its number, from 1.
        incarnation: the random ID of its directory.
        consensus: "raft" or "paxos".
        phase: whether the server's data directory is waiting to join a group, is a member, or was removed.
        membership: the server's record of its group's members, or None if it has no record or withholds it.
        founds_with: the node numbers of the servers with which this server would bootstrap a new group, in ascending
            order. It is empty if the server would not bootstrap a group.
        endpoint: the server's endpoint according to its options, or "" if the options do not specify it.
        fetched_bytes: the number of bytes received so far, while it is replacing its data with another server's.
        is_spare: whether it was started to become a spare.
        reported: the (index, term) of the last committed entry that it knows (replica/membership/committed_report), or
            None if it is not running yet.
        started_at: its start time by its own clock, which distinguishes two servers with copies of one directory.
    """

    kind: Literal["controller", "group"]
    gid: int
    node: int
    incarnation: str
    consensus: str
    phase: Phase
    membership: Membership | None = None
    founds_with: tuple[int, ...] = ()
    endpoint: str = ""
    fetched_bytes: int = 0
    is_spare: bool = False
    reported: tuple[int, int] | None = None
    started_at: float = 0.0


class PeerStep(msgspec.Struct, frozen=True, array_like=True):
    """Messages between consensus cores, encoded in ``body``. ``sender`` is negative for a learner.

    The receiver drops the messages unless ``gid``, ``to``, ``incarnation`` and ``epoch`` all match its own values.

    Attributes:
        epoch: the epoch of the sender's core (state_machine/members).
        level: the feature level that the sender supports (state_machine/feature_level).
        capacity_bytes, limit_bytes, demanded_bytes: the sender's memory figures (replica/group_memory), or 0 if
            unknown.
        applied: the index that the sender has applied, or None if unknown.
        disk_spare_bytes: the sender's disk space for new data (common/memory/disk_space), or None if unknown.
    """

    gid: int
    sender: int
    epoch: int
    incarnation: str
    to: int
    body: bytes
    level: int = 0
    capacity_bytes: int = 0
    limit_bytes: int = 0
    demanded_bytes: int = 0
    applied: int | None = None
    disk_spare_bytes: int | None = None


class RowsRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the next part of a snapshot of the newest checkpoint, from a group member or a backup.

    Attributes:
        snapshot: the number of an open snapshot, or 0 to open a new one.
        after: for a backup, the row key after which to continue.
        identity: the group's identity, as in Iam.
        first_run: for a member, the number of the first run (a block of rows, see storage/run_table) to send.
        node: the requesting member's node number, or 0 for a backup.
        reads_batches: whether the backup accepts ``CutRows.batches``. Servers of version 0.5 ignore it.
    """

    gid: int
    snapshot: int
    after: RowKey | None
    bytes_max: int
    identity: str = ""
    first_run: int = 0
    node: int = 0
    reads_batches: bool = False


class RowsAnswer(msgspec.Struct, frozen=True, array_like=True):
    """The next runs (blocks of rows) of a snapshot that was taken at the log position (index, term).

    If ``snapshot`` is 0, the snapshot has expired and the fetch must restart. ``sender_term`` is the sender's term when
    it opened the snapshot, or 0 with Paxos.
    """

    snapshot: int
    index: int
    term: int
    last: bool
    runs: tuple[Run, ...]
    sender_term: int = 0


class DigestsRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for the hashes of all shards as of the entry at index ``at``, or as of now if it is 0."""

    gid: int
    at: int
    cluster: str = ""


class CopyDigest(msgspec.Struct, frozen=True, array_like=True):
    """The key count and content hash of one shard's data on a member.

    ``num`` is the configuration number that identifies this copy of the shard. ``owned`` is whether this group serves
    the shard, or keeps its data while it has no owner.
    """

    shard: int
    num: int
    keys: int
    content: int
    owned: bool


class Digests(msgspec.Struct, frozen=True, array_like=True, tag="dg"):
    """One member's answer to a DigestsRequest, with the hashes of its shards.

    Attributes:
        applied: the index of the last applied entry.
        state: "told" if ``copies`` contains the hashes as of the entry at index ``at``. Otherwise, the reason why it
            does not: "counting" if not all keys are hashed yet, "behind" if that entry was not applied in time, or
            "passed" if it was applied before the request arrived.
        copies: the hash of each stored shard, sorted by shard.
        voter: whether the member is a voter, not a learner.
    """

    node: int
    applied: int
    state: Literal["told", "counting", "behind", "passed"]
    at: int = 0
    copies: tuple[CopyDigest, ...] = ()
    voter: bool = False


class MajorityHashes(msgspec.Struct, frozen=True, array_like=True):
    """The shard hashes on which a majority of the voters agree, as of the log entry at index ``at``.

    See replica/tasks/consistency_check.

    Attributes:
        sender: the leader, which has compared them.
        agreed: the voters with exactly these hashes, in ascending order.
        identity: the group's identity, as in Iam.
    """

    gid: int
    sender: int
    at: int
    agreed: tuple[int, ...]
    copies: tuple[CopyDigest, ...]
    identity: str = ""


class IndexRequest(msgspec.Struct, frozen=True, array_like=True):
    """A follower's request to the leader for an index that covers all previously acknowledged writes.

    ``identity`` is the group's identity, as in Iam.
    """

    gid: int
    identity: str


HELLO: Codec[Hello] = Codec(Hello, 1 << 16)
STEP: Codec[PeerStep] = Codec(PeerStep, WIRE_BODY_BYTES_MAX)
ROWS_REQUEST: Codec[RowsRequest] = Codec(RowsRequest, 1 << 20)
ROWS_ANSWER: Codec[RowsAnswer] = Codec(RowsAnswer, WIRE_BODY_BYTES_MAX)
DIGESTS_REQUEST: Codec[DigestsRequest] = Codec(DigestsRequest, 1 << 10)
INDEX_REQUESTS: Codec[IndexRequest] = Codec(IndexRequest, 1 << 10)
MAJORITY_HASHES: Codec[MajorityHashes] = Codec(MajorityHashes, 1 << 20)
