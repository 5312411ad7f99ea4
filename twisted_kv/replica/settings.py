"""The internal limits of a member. Servers use the defaults; tests and the simulator pass others in MemberParts."""

from dataclasses import dataclass
from typing import Final

from twisted_kv.common.constants import CONFIGURATION_POLL_SECONDS, KIB, MIB, WATCH_POLL_SECONDS, WIRE_BODY_BYTES_MAX
from twisted_kv.replica.contention_settings import CONTENTION, ContentionSettings
from twisted_kv.state_machine.journal_commands import BRIEF_READER
from twisted_kv.state_machine.rows import BATCH_ROWS
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings


@dataclass(frozen=True, slots=True)
class JournalSettings:
    """The limits of the changes that a group keeps for its backups (replica/handlers/journal_handlers).

    Attributes:
        bytes_max, capacity_share: their memory is limited to this size, and to this share of the group's capacity.
            A full group allows a quarter of that share.
        exceeded_seconds: how long they may need up to twice as much, so that a burst of writes leaves no gap.
        reader_seconds, brief_seconds: an archiver or a full backup that has not asked for this long is removed.
        answer_bytes: the size limit of one answer.
    """

    bytes_max: int = 256 * MIB
    capacity_share: float = 1 / 8
    exceeded_seconds: float = 20.0
    reader_seconds: float = 3600.0
    brief_seconds: float = 300.0
    answer_bytes: int = 1 * MIB

    def bytes_for(self, capacity: int, data_bytes: int) -> float:
        """Return the memory limit in a group with this capacity, which is 0 if it is unlimited.

        >>> [JournalSettings().bytes_for(3200, data_bytes) for data_bytes in (0, 2800, 3200)]
        [400.0, 200.0, 100.0]
        """
        share = self.capacity_share * capacity
        return min(self.bytes_max, share, max(share / 4, (capacity - data_bytes) / 2)) if capacity else self.bytes_max

    def silent_seconds_of(self, reader: str) -> float:
        """Return how long a reader may be silent."""
        return self.brief_seconds if reader.startswith(BRIEF_READER) else self.reader_seconds


@dataclass(frozen=True, slots=True)
class MemberSettings:
    """The limits of a member's log, handlers and tasks. Only ``machine.replicated`` must be equal in all members.

    Attributes:
        pause_seconds: the pause between two full slices. An iteration reads only 64 KiB per connection, and a heartbeat
            may be queued behind a large entry.
        large_bytes: a longer command is logged in fragments. A Clerk's batch of several calls is shorter.
        fragment_bytes: the size of those fragments.
        lane_pieces: a lane grants no more permits once its permitted requests add up to this many pieces.
        throttled_bytes_max: the limit for one user's requests that wait because of a rate limit.
        relayed_calls_max, relayed_bytes_max: the limits on what a follower relays. They are lower than the limits of
            its connection to the leader, which this server's listeners also use.
        watch_polls_max: additional watches are answered immediately, because long polls use memory.
        sizes_sort_seconds: how long a query for sizes may spend sorting. It then gets an empty page and is resent, so
            that sorting a large group cannot time it out.
        checkpoint_rows: the number of rows in one slice of a checkpoint.
        new_owner_seconds: how long a source waits for a silent destination, which must be enough to elect a leader. A
            shard that is frozen early is unavailable until it is copied.
        reclaimed_bytes_min: space is reclaimed only after the data has shrunk by this much.
        watch_poll_seconds, configuration_poll_seconds: the duration of these long polls.
        history_seconds: how long changes are still recorded after the last watch.
        report_seconds: how often a group reports its last committed entry to the controllers.
        session_check_seconds: how often the leader looks for sessions to evict.
        evicted_objects: the approximate number of sessions and stored results that one command deletes.
        evicted_keys, evictions_max: the most keys in one command that evicts from a cache, and the most such commands
            in flight.
        counted_keys: about this many existing keys are counted for a new quota in one reactor iteration.
        usage_sizes_max: a report of quota usage has about this many sizes at most. The next one has the rest.
        quota_reserve_bytes: in each group, an exhausted quota's locks and queues can grow by at least this much.
        cache_margin_bytes: a growing cache is exhausted once it exceeds its limit by a sixteenth, and by this much.
        disk_reserve_bytes: the reserve of a small group that is short of disk space. It is well within the margin that
            the disks keep free.
    """

    machine: MachineSettings = MACHINE_SETTINGS
    contention: ContentionSettings = CONTENTION
    journals: JournalSettings = JournalSettings()
    pause_seconds: float = 0.001
    large_bytes: int = 640 * KIB
    fragment_bytes: int = 128 * KIB
    lane_pieces: int = 10
    throttled_bytes_max: int = 32 * MIB
    relayed_calls_max: int = 2048
    relayed_bytes_max: int = WIRE_BODY_BYTES_MAX + 2 * MIB
    watch_polls_max: int = 50_000
    sizes_sort_seconds: float = 0.25
    checkpoint_rows: int = BATCH_ROWS
    new_owner_seconds: float = 10.0
    reclaimed_bytes_min: int = 8 * MIB
    watch_poll_seconds: float = WATCH_POLL_SECONDS
    configuration_poll_seconds: float = CONFIGURATION_POLL_SECONDS
    history_seconds: float = 600.0
    report_seconds: float = 10.0
    session_check_seconds: float = 1.0
    evicted_objects: int = 2000
    evicted_keys: int = 500
    evictions_max: int = 32
    counted_keys: int = 10_000
    usage_sizes_max: int = 10_000
    quota_reserve_bytes: int = 1 * MIB
    cache_margin_bytes: int = 4 * MIB
    disk_reserve_bytes: int = 4 * MIB

    def __post_init__(self) -> None:
        assert 2 * self.fragment_bytes <= self.large_bytes, "a fragment must not itself be large"
        assert self.watch_poll_seconds <= WATCH_POLL_SECONDS, "clients would take a longer poll for an outage"
        assert self.configuration_poll_seconds <= CONFIGURATION_POLL_SECONDS, "and so would groups"

    @property
    def lane_keys(self) -> int:
        """The total number of keys at which a lane grants no more permits (replica/handlers/long_work)."""
        return self.lane_pieces * self.machine.piece_keys


MEMBER_SETTINGS: Final = MemberSettings()
