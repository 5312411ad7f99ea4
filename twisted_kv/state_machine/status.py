"""The status of a state machine, which is part of the status of its member. Nothing here is replicated."""

# msgspec copies empty defaults, and ruff does not see that these classes are Structs.
# ruff: noqa: RUF012

from twisted_kv.common.status_fields import ServerFields


class ArrivingShard(ServerFields, rename={"source": "from"}):
    """A shard of which a group has received a part. ``migration_progress`` adds the rate and the remaining time."""

    shard: int = 0
    source: int = 0
    bytes: int = 0
    total_bytes: int = 0
    bytes_per_second: int | None = None
    seconds_left: float | None = None


class PendingShard(ServerFields):
    """A shard copy in any state other than serving (state_machine/shards/status).

    ``gid`` is the other group involved in the move.

    docs/internals/moving-shards.md describes the phases. The additional phase "owed" means that the shard has arrived,
    and the other group must still delete its copy of the configuration ``num``. ``total_bytes`` is the last known size
    of a shard that arrives.
    """

    shard: int = 0
    num: int = 0
    phase: str = ""
    gid: int = 0
    keys: int | None = None
    bytes: int | None = None
    total_bytes: int | None = None


class MachineStatus(ServerFields):
    """The status fields that a state machine sets."""

    # Both state machines
    cluster: str = ""  # its id
    level: int = 0  # the feature level of its group
    users: int = 0  # the version of its table of users
    sessions: int = 0  # this and the next three fields are counts of the stored items
    keys: int = 0
    bytes: int = 0
    shards: int = 0
    migrations: int = 0  # shards that move in or out, or wait to be deleted in another group

    # Only controllers
    configurations: int = 0  # the number of the newest one
    open_moves: list[int] = []  # shards whose move can still be cancelled

    # Only groups. The counts cover all shard copies; a lease with keys in several shards counts in each.
    configuration: int | None = None  # the number of the newest one that it has applied
    copies: int = 0  # the number of shards whose data it stores, whether or not it serves them
    arriving: list[ArrivingShard] = []
    pending: list[PendingShard] = []  # at most 256
    pending_untold: int = 0  # the number of pending shards omitted from that list
    expiring: int = 0  # the number of keys that expire
    leases: int = 0
    locks: int = 0  # the locks of cross-shard transactions
    open_transactions: int = 0  # the unfinished cross-shard transactions that its group coordinates
    history_bytes: int = 0  # the size of the changes retained for watches
    journal_bytes: int = 0  # the size of the changes that backups do not have yet
    writes: int | None = None  # this and the next five fields are counted since the server started
    reads: int = 0
    transactions: int = 0
    two_phase_commits: int = 0  # the two-phase commits that its group has started
    aborts: int = 0  # how many of them were aborted
    lease_changes: int = 0
