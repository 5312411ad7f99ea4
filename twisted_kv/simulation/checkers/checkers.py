"""The names of all checkers, and the violations that they report.

Each violation names its checker. A test shows for every checker that it can fail.
"""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec

ONE_LEADER: Final = "one leader per term"
APPEND_ONLY: Final = "leader append-only"
LOG_MATCHING: Final = "log matching"
LEADER_COMPLETENESS: Final = "leader completeness"
STATE_MACHINE_SAFETY: Final = "state machine safety"
SAVED_BEFORE_SENT: Final = "saved before sent"
SAVED_BEFORE_APPLIED: Final = "saved before applied"
FILES_CONSISTENT: Final = "files consistent"
NO_SAVE_AFTER_FAILURE: Final = "no save after a failed one"
NOT_FORGOTTEN: Final = "saved state is kept"
AS_WRITTEN: Final = "as written"
ONE_WRITER: Final = "one writer"
EQUAL_DIGESTS: Final = "equal digests"
ON_MAJORITY: Final = "kept by a majority"
ONE_OWNER: Final = "one owner"
MATCHES_MODEL: Final = "matches the model"
PERMISSIONS: Final = "permissions"
USER_TABLES: Final = "user tables"
MIGRATION_ORDER: Final = "migration order"
COMPLETE_COPY: Final = "complete copy"
REVISIONS_GROW: Final = "revisions grow"
DECIDED_ONCE: Final = "decided once"
USEFUL_LOG_ENTRY: Final = "useful log entry"
NEW_SESSION_ID: Final = "new session id"
LEADER_HAS_MAJORITY: Final = "leader has a majority"
LEADER_HAS_DISK: Final = "leader can save"
NO_STUCK_CALLS: Final = "no stuck calls"
MAJORITY_HAS_LEADER: Final = "majority has a leader"
MEMBER_KEEPS_TERM: Final = "isolated member keeps its term"
LOST_FORWARD_UNKNOWN: Final = "lost forward is unknown"
UNKNOWN_ERROR_UNKNOWN: Final = "unknown error is unknown"
HOSTILE_CLIENTS: Final = "hostile clients"
NO_UNEXPECTED_STOP: Final = "no unexpected stop"
SERVERS_REPLACED: Final = "servers replaced"
PLACEMENT: Final = "placement"
HANDLER_ERRORS: Final = "handler errors"
LOGGED_FAILURES: Final = "logged failures"
CONFIGURATIONS: Final = "configurations"
FIRST_CLAIM: Final = "first claim"
NEWEST_CONFIGURATION: Final = "newest configuration"
CHANGED_ONCE: Final = "changed once"
LINEARIZABLE: Final = "linearizable"
SERIALIZABLE: Final = "serializable"
ARCHIVED: Final = "archived states"
FAILURE_STAYS: Final = "a failure stays where it is"
UNFROZEN_AVAILABLE: Final = "unfrozen shards stay available"
LIGHT_CALLS: Final = "light calls go on"
LARGE_WORK_ENDS: Final = "large work ends"
ALL_ADVANCE: Final = "every party advances"
QUOTA_ACCOUNTING: Final = "quota accounting"
QUOTAS_ENFORCED: Final = "quotas enforced"
EVICTIONS: Final = "evictions"
DECIDED: Final = "decided"
EXACTLY_ONCE: Final = "exactly once"
DURABLE: Final = "durable"
READ_YOUR_WRITES: Final = "read your writes"
KEYS_EXPIRE: Final = "keys expire"
WATCHES: Final = "complete watches"
LEASES: Final = "leases last"
LOCKS: Final = "locks exclude"
EVENTS: Final = "events in order"
SCAN_RESULTS: Final = "scan results"
CALLS_RETURN: Final = "calls return"
READABLE: Final = "readable"
SETTLES: Final = "settles"
ONE_ELECTION: Final = "one election"
LITTLE_IDLE_TRAFFIC: Final = "little idle traffic"
NO_LEAKS: Final = "no leaks"
NO_FAILED_CALLS: Final = "no failed calls"
RUN_COMPLETED: Final = "run completed"

CHECKERS: Final[Mapping[str, str]] = {
    ONE_LEADER: "a group has at most one leader per term or ballot (Raft §5.2; Paxos Made Simple §2.4)",
    APPEND_ONLY: "a leader never changes entries of its log (Raft §5.3), a Paxos node never a value known to be chosen",
    LOG_MATCHING: "two logs with a common entry are equal up to it (Raft §5.3); a ballot has one value per slot",
    LEADER_COMPLETENESS: "a leader has all entries committed in earlier terms (Raft §5.4; Paxos Made Simple, P2c)",
    STATE_MACHINE_SAFETY: "all replicas commit the same entry at an index, once and in order (Raft §5.4.3)",
    SAVED_BEFORE_SENT: "promises and acknowledgments are on disk before they are sent (Figure 2; Made Simple §2.5)",
    SAVED_BEFORE_APPLIED: "a member applies only entries that are saved in its own log",
    FILES_CONSISTENT: "a member commits no snapshot of a term that its log has not saved: it could not restart then",
    NO_SAVE_AFTER_FAILURE: "after a failed save a process never saves again, because the outcome is unknown",
    NOT_FORGOTTEN: "saved terms, votes and entries survive every restart and every installed snapshot",
    ON_MAJORITY: "committed entries are always on the disks of a majority (cores alone)",
    AS_WRITTEN: "logs and rows contain what was saved and nothing else, and fit together after a restart",
    ONE_WRITER: "a directory is used by one process, and each of its files has one connection that can write",
    EQUAL_DIGESTS: "replicas that have applied the same commands have the same state",
    ONE_OWNER: "a shard is never served by two groups at once",
    MATCHES_MODEL: "results and values are those of a simple model that executes the same commands in log order",
    PERMISSIONS: "operations are executed and answered only for the caller who sent them, and only if permitted",
    USER_TABLES: "groups use tables of users that changes have made, the same on all replicas, and never an older one",
    MIGRATION_ORDER: "a group applies configurations and chunks once and in order; all replicas derive the same tasks",
    COMPLETE_COPY: "a complete copy of a shard has exactly the keys and sessions of the frozen source",
    REVISIONS_GROW: "after a group is abandoned, its shards continue above all revisions and sessions that it used",
    DECIDED_ONCE: "a cross-group transaction is decided once, also if its coordinator is abandoned",
    USEFUL_LOG_ENTRY: "a write is logged only if the group serves at least one of its shards",
    NEW_SESSION_ID: "after its session was forgotten, a Clerk opens the next one with a new id",
    LEADER_HAS_MAJORITY: "a leader without answers from a majority steps down within two election timeouts",
    LEADER_HAS_DISK: "a leader whose save hangs steps down within three times its own limit",
    NO_STUCK_CALLS: "no call keeps waiting at a member that is no leader, or has stopped",
    MAJORITY_HAS_LEADER: "a majority of working members has a leader within twenty election timeouts (Raft §5.2)",
    MEMBER_KEEPS_TERM: "a member that receives nothing stays in its term, so it deposes no leader when it returns",
    LOST_FORWARD_UNKNOWN: "if the leader does not answer a forwarded change, its outcome is reported as unknown",
    UNKNOWN_ERROR_UNKNOWN: "an error type that the client does not know is reported as unknown, never as a refusal",
    HOSTILE_CLIENTS: "messages of hostile clients that break the protocol are not executed (simulated TCP)",
    NO_UNEXPECTED_STOP: "members stop by themselves only after injected faults, and can always be stopped cleanly",
    SERVERS_REPLACED: "an operator can replace one server after the other, working or lost",
    PLACEMENT: "hosts delete no server that is needed, and come to rest with the rules of placement met",
    HANDLER_ERRORS: "request handlers never fail, whatever they receive",
    LOGGED_FAILURES: "only injected faults are logged as failures",
    CONFIGURATIONS: "a change makes one configuration, balanced with the fewest moves, and equal on all controllers",
    FIRST_CLAIM: "the first claim of a group in a configuration is final",
    NEWEST_CONFIGURATION: "the newest configuration is never older than one received by any client before the query",
    CHANGED_ONCE: "a change reported as done was made once, and one reported as refused was never made",
    LINEARIZABLE: "the calls on each key have an order in which one register would return the same results",
    SERIALIZABLE: "transactions over several keys have a serial order, and every read and backup has the whole sum",
    ARCHIVED: "each state of an archive has the model's changes, whole transactions, and no write without its causes",
    FAILURE_STAYS: "while a group is down, calls that need neither it nor its locked keys succeed in bounded time",
    UNFROZEN_AVAILABLE: "while a destination is dead, calls succeed on each shard that was not frozen for it",
    LIGHT_CALLS: "while something is slow, large or cut off, small calls on other keys succeed in bounded time",
    LARGE_WORK_ENDS: "large requests succeed, and a member catches up under writes, also over slow links",
    ALL_ADVANCE: "under too much long work, each caller finishes some, and the group does its own duties in time",
    QUOTA_ACCOUNTING: "each member's counts match its keys, and every leader learns the exact usage of each quota",
    QUOTAS_ENFORCED: "a quota rejects or evicts at its limit, also while other servers are down, and spares other keys",
    EVICTIONS: "only keys of caches are evicted: no lock, job or key with a lease, and no part of a Redis collection",
    DECIDED: "the search for this order ended within its limit of steps",
    EXACTLY_ONCE: "an appended token is stored once at most, and the tokens of a client are in the order of its calls",
    DURABLE: "every acknowledged token is stored at the end",
    READ_YOUR_WRITES: "a client that is the only writer of a key reads its own writes",
    KEYS_EXPIRE: "a key with a time to live exists until that is over, and is deleted later",
    WATCHES: "a watch returns every change once and in order, or says that it begins again with the present state",
    LEASES: "the keys of a lease exist as long as its client believes in the lease",
    LOCKS: "a lock or a job has one holder, a semaphore not too many; tokens grow, and a former holder commits nothing",
    EVENTS: "readers get every event of a topic in order, and a consumer finishes each one once",
    SCAN_RESULTS: "a scan returns sorted keys without duplicates, and none that was never written",
    CALLS_RETURN: "every call returns, also if its Clerk is closed",
    READABLE: "all keys can be read after the faults have ended",
    SETTLES: "after the faults, even with only a majority, all shards reach their groups and all members catch up",
    ONE_ELECTION: "after the faults, a group has at most one election and then keeps its leader",
    LITTLE_IDLE_TRAFFIC: "an idle cluster sends few messages",
    NO_LEAKS: "a process that has closed its transport has no connections, timers or buffers left (simulated TCP)",
    NO_FAILED_CALLS: "no call fails in a run without faults",
    RUN_COMPLETED: "the run finished without an unexpected error",
}
"""The property that each checker checks, by name."""


ReportViolation = Callable[[str, str], None]
"""Called with the checker's name and the text of each violation."""
LogPosition = tuple[int, int]
"""An entry's index, and a command's position in that entry."""
ChangeId = tuple[int, int]
"""A change's session and sequence number, which are the same in all its attempts."""


class Violation(msgspec.Struct, frozen=True):
    """A property that does not hold.

    Attributes:
        checker: a key of ``CHECKERS``.
        text: what is wrong, and where.
    """

    checker: str
    text: str

    def __post_init__(self) -> None:
        assert self.checker in CHECKERS, f"{self.checker!r} is no checker"

    def __str__(self) -> str:
        return f"{self.checker}: {self.text}"
