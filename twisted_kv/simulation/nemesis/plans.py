"""Plans: which faults happen in a run, how often and for how long, and what cluster and workload it uses.

A plan lists ``Nemesis`` methods with their weights. There is a plan for each area of the code, and one with everything.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.simulation.world.links import RELIABLE, UNRELIABLE, Conditions

STORM: Final = Conditions(
    request_seconds=(0.0, 0.06),
    reply_seconds=(0.0, 0.06),
    request_loss=0.25,
    reply_loss=0.15,
    duplicate=0.25,
    late=0.1,
    withhold=0.1,
    unknown_error=0.1,
)


MIXED: Final = "mixed"
"""The consensus setting with which each group, and the controllers, get a randomly chosen core."""

KEEPING_DISKS: Final = ("other group", "other cluster", "older copies")
LOSING_DISKS: Final = ("needless recovery", "two recoveries", "late server", "same number", "new addresses")
"""The operator mistakes that involve losing disks.

The faults in DISK_LOSSES are left out of such runs, so that a majority remains.
"""
DISK_LOSSES: Final = ("wipe", "outdated_directory", "flip_bit", "repeated_power_cut")

SMALL_CHUNKS: Final = (100, 100, 250, 250, 1000, ROWS_CHUNK_BYTES)
WITHHOLDING: Final = Conditions(duplicate=0.6)


class ShapeHints(msgspec.Struct, frozen=True):
    """What a plan requires of the cluster and the workload. One value of each tuple is drawn, with equal probability.

    Attributes:
        controllers: number of controllers.
        groups: number of groups.
        members: members per group.
        log_bytes_max: small values cause frequent checkpoints and snapshots.
        administrators: number of clients that change configurations, if the plan has ``churn_seconds``.
        reads: share of reads among the calls; None: the default of the workload.
        drift: the clocks of members run slower or faster by up to this fraction.
        one_process: whether controllers and groups run in one process, as in kv-node.
        rivals: whether there is a second group with the gid of the first one, started after the first has joined.
        wire: whether to use the production transport on simulated TCP.
        shard_moves: probability that administrators keep moving the shards in use.
        shared_clerk: probability that all clients use one Clerk.
        concurrent_calls: concurrent calls of a client, if it makes several.
        cancels: share of the calls that are cancelled.
        sessions_max: sessions per shard; empty: as in ``Knobs``.
        chunk_bytes: size of the chunks that receivers of rows request; empty: as in ``Knobs``.
        short_lived_key_clients: clients with short-lived keys in a shard that all clients use.
        users: whether clients are users with permissions, which administrators change.
        coordination: probability that some clients use watches, leases and locks.
        cross_shard: whether some clients use transactions over several shards, and one takes backups.
        archived: probability that a run with ``cross_shard`` also has archivers.
        fresh_keys: whether some clients check the fast paths across groups. No acknowledged write may be lost.
        unaware_join: probability that the last group joins while it is cut off from the controllers.
        bystanders: whether a client checks that a group that is down delays no other calls.
        default_limits: whether all limits have their defaults, as they do in a plan without faults.
        replacements: whether an operator replaces servers by new ones.
        recoveries: whether groups and controllers lose a majority of their servers permanently, and an operator
            recovers them.
        old_directories: whether such recoveries use directories that may be old. Acknowledged writes can then be lost,
            so the clients that would report that are left out.
        mistakes: an operator makes one of these (workloads/mistakes.py), and a founder may lose its directory.
        lost_phases: the last group joins late, and dies permanently in one of these phases of a move to it
            (workloads/lost_destination.py); "" means that it survives.
        seconds: duration of the faults, unless the run is short.
        is_short: whether only a few clients run for a short time, so that thousands of runs are possible.
        self_changing: probability that the last group has two servers, or has a spare.
    """

    controllers: tuple[int, ...] = (3,)
    groups: tuple[int, ...] = (2, 2, 3)
    members: tuple[int, ...] = (3, 3, 3, 5)
    log_bytes_max: tuple[int, ...] = (500, 2_000, 10_000, 1 << 20)
    administrators: tuple[int, ...] = (1,)
    reads: float | None = None
    drift: tuple[float, ...] = (0.0, 0.0, 0.1)
    one_process: bool = False
    rivals: bool = False
    wire: tuple[bool, ...] = (False,)
    shard_moves: float = 0.5
    shared_clerk: float = 0.4
    concurrent_calls: tuple[int, ...] = (1, 1, 4)
    cancels: tuple[float, ...] = (0.0, 0.03)
    sessions_max: tuple[int, ...] = ()
    chunk_bytes: tuple[int, ...] = ()
    short_lived_key_clients: tuple[int, ...] = (0,)
    users: bool = False
    coordination: float = 0.4
    replacements: bool = False
    recoveries: bool = False
    old_directories: bool = False
    mistakes: tuple[str, ...] = ()
    lost_phases: tuple[str, ...] = ()
    is_short: bool = False
    self_changing: float = 0.2
    cross_shard: bool = False
    archived: float = 0.7
    fresh_keys: bool = False
    unaware_join: float = 0.0
    bystanders: bool = False
    default_limits: bool = False
    seconds: tuple[float, ...] = (4.0, 8.0, 12.0)


class Plan(msgspec.Struct, frozen=True):
    """A kind of simulation run: its faults, their timing, and its cluster and workload.

    Attributes:
        name: the value of the option ``--plan``.
        faults: name of a method of ``Nemesis`` → weight.
        every_seconds: (least, most) time between two faults.
        lasting_seconds: (least, most) duration of a fault.
        conditions: the network conditions between faults.
        churn_seconds: (least, most) time between two changes of the configuration; None: no changes.
        shape: requirements for everything else that a seed draws.
        consensus: consensus core: "raft", "paxos" or ``MIXED``.
    """

    name: str
    faults: Mapping[str, float] = {}
    every_seconds: tuple[float, float] = (0.2, 1.5)
    lasting_seconds: tuple[float, float] = (0.1, 2.0)
    conditions: Conditions = RELIABLE
    churn_seconds: tuple[float, float] | None = None
    shape: ShapeHints = ShapeHints()
    consensus: str = "raft"

    @property
    def has_no_faults(self) -> bool:
        """Whether there are no faults, so that no call may fail."""
        return not self.faults and self.conditions == RELIABLE


_CRASHES: Final = {
    "crash": 4.0,
    "crash_leader": 3.0,
    "crash_while_saving": 3.0,
    "crash_group": 1.0,
    "crash_all": 0.3,
    "terminate": 2.0,
}
_CRASH_POINTS: Final = {
    "kill_at_election": 2.0,
    "kill_at_log_write": 2.0,
    "kill_at_snapshot": 2.0,
    "kill_at_migration": 2.0,
    "kill_at_shard_read": 1.0,
}
_PARTITIONS: Final = {
    "halves": 3.0,
    "isolate_leader": 3.0,
    "one_way": 3.0,
    "minority": 3.0,
    "slow_link": 1.0,
    "bridge": 1.0,
    "ring": 1.0,
    "heal_one_by_one": 1.0,
}
_PAUSES: Final = {"pause": 2.0, "pause_leader": 2.0}
_CLOCKS: Final = {"jump_clock": 1.0, "suspend": 1.0}
_DISKS: Final = {
    "slow_disk": 1.0,
    "stalled_disk": 1.0,
    "full_disk": 1.0,
    "failing_disk": 1.0,
    "second_process": 0.3,
    "failing_commit": 1.0,
    "fill_disk_at_install": 1.0,
}
_POWER: Final = {"power_cut": 1.0, "power_failure": 0.2, "repeated_power_cut": 0.7, "flip_bit": 0.5}
_WIPES: Final = {"wipe": 2.0, "outdated_directory": 1.5}
_NETWORK: Final = {"unreliable": 2.0, "storm": 1.0, "withhold": 2.0, "withhold_votes": 0.5}
_REPLAYS: Final = {"replay_commands": 2.0, "replay_altered_commands": 0.5}
_OFTEN: Final = (0.1, 0.8)

PLANS: Final[Mapping[str, Plan]] = {
    plan.name: plan
    for plan in (
        Plan("calm"),
        Plan("lossy", _NETWORK, conditions=UNRELIABLE),
        Plan("crashes", _CRASHES | _CRASH_POINTS | _DISKS),
        Plan("partitions", _PARTITIONS | _PAUSES),
        Plan("wipes", _WIPES | _CRASHES | _PARTITIONS),
        Plan("churn", churn_seconds=(0.1, 2.0), shape=ShapeHints(short_lived_key_clients=(0, 0, 2))),
        Plan(
            "everything",
            _CRASHES
            | _CRASH_POINTS
            | _PARTITIONS
            | _PAUSES
            | _CLOCKS
            | _DISKS
            | _POWER
            | _NETWORK
            | _WIPES
            | _REPLAYS
            | {"separate_groups": 1.0},
            churn_seconds=(0.5, 4.0),
            shape=ShapeHints(
                administrators=(1, 1, 2),
                drift=(0.0, 0.0, 0.1, 0.5),
                wire=(True, *[False] * 7),
                short_lived_key_clients=(0, 0, 1),
            ),
        ),
        Plan(
            "elections",
            {"kill_at_election": 4.0, "withhold": 3.0, "withhold_votes": 3.0, "kill_at_log_write": 1.0}
            | {"storm": 1.0, "crash_leader": 1.0, "pause_leader": 1.0, "isolate_leader": 2.0, "bridge": 1.0}
            | {"ring": 1.0, "terminate": 2.0, "stalled_disk": 0.5, "full_disk": 0.5},
            _OFTEN,
            shape=ShapeHints(groups=(1, 2), members=(3, 5, 5), controllers=(3, 5)),
        ),
        Plan(
            "snapshots",
            {"kill_at_snapshot": 4.0, "kill_at_log_reset": 2.0, "kill_at_install_begin": 1.5}
            | {"fill_disk_at_install": 1.5, "minority": 3.0, "crash": 2.0, "slow_disk": 1.0}
            | {"crash_while_saving": 1.0, "wipe": 0.5, "power_cut": 0.5, "full_disk": 0.5, "storm": 0.5}
            | {"crash_leader": 0.5},
            _OFTEN,
            shape=ShapeHints(groups=(1, 2), log_bytes_max=(300, 1_000, 3_000)),
        ),
        Plan(
            "outdated",
            {"snapshot_of_later_term": 4.0, "kill_at_log_reset": 1.0, "crash": 1.0, "terminate": 0.5},
            (0.2, 1.0),
            shape=ShapeHints(groups=(1,), log_bytes_max=(300, 300, 1_000)),
        ),
        Plan(
            "cuts",
            {"isolate_leader": 4.0, "halves": 2.0, "pause_leader": 1.0, "bridge": 1.0, "kill_at_log_cut": 4.0}
            | {"crash_leader": 0.5, "power_cut": 0.5, "slow_disk": 0.5},
            (0.2, 1.2),
            (0.4, 2.0),
            shape=ShapeHints(groups=(1, 2)),
        ),
        Plan(
            "rows",
            {"minority": 4.0, "pause": 2.0, "kill_at_install_end": 3.0, "kill_at_log_reset": 2.0}
            | {"kill_at_install_begin": 1.5, "kill_at_snapshot": 2.0, "full_disk": 3.0, "power_cut": 1.0}
            | {"crash": 1.0, "storm": 1.0, "withhold_acks": 1.0, "fill_disk_at_install": 3.0},
            _OFTEN,
            churn_seconds=(0.2, 2.0),
            shape=ShapeHints(groups=(2, 3), log_bytes_max=(300, 300, 1_000), short_lived_key_clients=(0, 2)),
        ),
        Plan(
            "laggards",
            {"minority": 4.0, "pause": 3.0, "withhold": 2.0, "storm": 2.0}
            | {"slow_link": 1.0, "one_way": 1.0, "withhold_acks": 3.0},
            (0.3, 1.5),
            (0.3, 2.0),
            shape=ShapeHints(groups=(1, 2), log_bytes_max=(300, 300, 1_000)),
        ),
        Plan(
            "clocks",
            _CLOCKS | _PAUSES | {"crash": 0.5, "isolate_leader": 1.0, "withhold": 1.0},
            shape=ShapeHints(drift=(0.1, 0.5)),
        ),
        Plan(
            "disks",
            _DISKS
            | _POWER
            | {"repeated_power_cut": 2.0, "failing_disk": 2.0, "flip_bit": 2.0, "wipe": 1.0}
            | {"outdated_directory": 1.0, "crash_while_saving": 2.0, "kill_at_log_write": 1.0},
            shape=ShapeHints(users=True),
            consensus=MIXED,
        ),
        Plan(
            "moves",
            {"kill_at_migration": 4.0, "kill_at_shard_chunk": 3.0, "kill_at_shard_read": 2.0}
            | {"kill_at_shard_changes": 2.0, "kill_at_shard_copy": 2.0, "minority": 2.0, "bridge": 1.0}
            | {"halves": 1.0, "crash_leader": 1.0, "crash_group": 0.5, "isolate_leader": 1.0}
            | _REPLAYS
            | {"separate_groups": 1.5, "slow_disk": 1.0},
            _OFTEN,
            churn_seconds=(0.2, 2.0),
            shape=ShapeHints(
                groups=(2, 3, 5),
                controllers=(3, 3, 5),
                shard_moves=0.8,
                chunk_bytes=SMALL_CHUNKS,
                short_lived_key_clients=(0, 1, 3),
            ),
        ),
        Plan(
            "destinations",
            {"kill_destination": 8.0, "crash_leader": 1.0, "cut_off_controllers": 1.0, "unreliable": 1.0}
            | {"replay_commands": 1.0},
            (0.1, 0.6),
            (0.5, 3.0),
            churn_seconds=(0.1, 0.8),
            shape=ShapeHints(
                controllers=(1, 3),
                groups=(3,),
                members=(1, 3),
                seconds=(3.0, 5.0),
                log_bytes_max=(3_000, 30_000, 1 << 20),
                shard_moves=0.9,
                chunk_bytes=(250, 250, 1000),
                coordination=1.0,
                self_changing=0.0,
                cross_shard=True,
                lost_phases=("",) * 4 + ("ordered", "copying", "frozen", "frozen") + ("serving",) * 4,
            ),
            consensus=MIXED,
        ),
        Plan(
            "reads",
            {"isolate_leader": 3.0, "pause_leader": 3.0, "suspend": 1.0, "withhold_heartbeats": 4.0}
            | {"halves": 1.0, "crash_leader": 0.5, "one_way": 1.0, "change_addresses": 0.5},
            _OFTEN,
            shape=ShapeHints(groups=(1, 2), reads=0.8),
        ),
        Plan(
            "administrators",
            {"unreliable": 2.0, "crash_leader": 2.0, "halves": 1.0, "kill_at_migration": 1.0}
            | {"kill_at_shard_chunk": 1.0}
            | _REPLAYS,
            churn_seconds=(0.1, 1.5),
            shape=ShapeHints(groups=(2, 3, 4), administrators=(2, 3, 4)),
        ),
        Plan(
            "node",
            {"crash": 3.0, "power_cut": 2.0, "terminate": 1.0, "crash_while_saving": 3.0}
            | {"pause": 1.0, "kill_at_log_write": 1.0}
            | _DISKS,
            churn_seconds=(0.5, 3.0),
            shape=ShapeHints(controllers=(1,), groups=(1,), members=(1,), one_process=True),
        ),
        Plan(
            "rivals",
            {"start_rivals": 1.0, "change_addresses": 1.0, "crash": 1.0, "crash_leader": 1.0, "halves": 1.0}
            | {"wipe": 0.5, "replay_commands": 1.0, "replay_altered_commands": 1.0},
            _OFTEN,
            shape=ShapeHints(groups=(1, 2), members=(3,), rivals=True),
        ),
        Plan(
            "echoes",
            {"replay_commands": 6.0, "replay_altered_commands": 1.0, "separate_groups": 2.0, "slow_disk": 1.5}
            | {"kill_at_migration": 1.0, "kill_at_shard_read": 1.0, "kill_at_shard_changes": 1.0}
            | {"kill_at_shard_copy": 1.0, "crash": 1.0, "crash_leader": 1.0, "crash_group": 0.5},
            _OFTEN,
            churn_seconds=(0.1, 1.0),
            shape=ShapeHints(
                groups=(2, 2, 3),
                members=(3,),
                log_bytes_max=(300, 1_000, 10_000),
                shard_moves=0.9,
                chunk_bytes=SMALL_CHUNKS,
                short_lived_key_clients=(0, 2),
            ),
        ),
        Plan(
            "sessions",
            {"unreliable": 1.0, "storm": 1.0, "crash_leader": 1.0, "isolate_leader": 1.0}
            | {"replay_commands": 2.0, "replay_altered_commands": 2.0},
            conditions=UNRELIABLE,
            churn_seconds=(1.0, 4.0),
            shape=ShapeHints(
                groups=(1, 2, 2),
                members=(3,),
                shard_moves=0.9,
                shared_clerk=0.2,
                concurrent_calls=(4, 8),
                cancels=(0.0, 0.03, 0.3),
                sessions_max=(1, 2, 4),
            ),
        ),
        Plan(
            "rights",
            {"cut_off_controllers": 4.0, "minority": 2.0, "isolate_leader": 1.5, "halves": 1.0, "storm": 1.0}
            | {"crash": 2.0, "crash_leader": 2.0, "crash_group": 0.7, "terminate": 1.0, "power_cut": 0.5}
            | {"wipe": 0.5, "kill_at_migration": 1.5, "kill_at_log_reset": 1.0, "slow_disk": 2.0}
            | {"replay_commands": 2.0, "replay_altered_commands": 2.0},
            _OFTEN,
            churn_seconds=(0.2, 2.0),
            shape=ShapeHints(
                groups=(2, 2, 3),
                members=(3,),
                log_bytes_max=(300, 1_000, 10_000),
                shard_moves=0.9,
                shared_clerk=0.2,
                concurrent_calls=(1, 4, 4),
                chunk_bytes=SMALL_CHUNKS,
                short_lived_key_clients=(0, 1, 2),
                users=True,
            ),
        ),
        Plan(
            "coordination",
            {"crash_leader": 3.0, "isolate_leader": 3.0, "pause_leader": 1.0, "crash": 1.0, "terminate": 1.0}
            | {"halves": 1.0, "crash_group": 0.5, "kill_at_migration": 1.0, "unreliable": 1.0, "storm": 0.5},
            churn_seconds=(1.0, 4.0),
            shape=ShapeHints(groups=(2,), members=(3,), shard_moves=0.9, coordination=1.0),
        ),
        Plan(
            "transactions",
            {"crash_leader": 3.0, "isolate_leader": 3.0, "pause_leader": 2.0, "crash": 1.0, "crash_group": 1.0}
            | {"separate_groups": 2.0, "halves": 1.0, "unreliable": 1.5, "storm": 1.0, "withhold": 1.0}
            | {"kill_at_migration": 1.0, "power_cut": 0.5, "slow_disk": 1.0, "replay_commands": 4.0},
            (0.2, 1.0),
            (0.1, 1.5),
            churn_seconds=(0.2, 1.5),
            shape=ShapeHints(
                controllers=(1, 1, 3),
                groups=(2, 2, 3),
                members=(3,),
                seconds=(3.0, 5.0),
                log_bytes_max=(3_000, 30_000, 1 << 20),
                shard_moves=0.9,
                sessions_max=(4, 4096, 4096),
                chunk_bytes=(250, 1000, ROWS_CHUNK_BYTES),
                coordination=0.2,
                cross_shard=True,
                fresh_keys=True,
            ),
            consensus=MIXED,
        ),
        Plan(
            "crossings",
            shape=ShapeHints(
                controllers=(1,),
                groups=(3, 4),
                members=(1, 3),
                seconds=(3.0,),
                log_bytes_max=(1 << 20,),
                coordination=0.0,
                fresh_keys=True,
                unaware_join=0.5,
            ),
            consensus=MIXED,
        ),
        Plan(
            "outages",
            {"outage": 1.0},
            (0.2, 0.6),
            (5.0, 5.0),
            shape=ShapeHints(
                controllers=(1,),
                groups=(3,),
                members=(1, 1, 3),
                seconds=(6.0,),
                log_bytes_max=(1 << 20,),
                coordination=0.0,
                self_changing=0.0,
                cross_shard=True,
                bystanders=True,
                default_limits=True,
            ),
            consensus=MIXED,
        ),
        Plan(
            "archives",
            {"crash_leader": 2.0, "crash": 1.0, "pause_leader": 1.0},
            (1.5, 3.0),
            (0.1, 0.5),
            churn_seconds=(0.5, 1.5),
            shape=ShapeHints(
                controllers=(1,),
                groups=(2, 3),
                members=(1, 1, 3),
                seconds=(5.0,),
                log_bytes_max=(30_000, 1 << 20),
                shard_moves=0.9,
                coordination=0.0,
                self_changing=0.0,
                cross_shard=True,
                archived=1.0,
                default_limits=True,
            ),
            consensus=MIXED,
        ),
        Plan(
            "memory",
            {"full_memory": 8.0, "small_memory": 3.0, "crash_leader": 2.0, "isolate_leader": 1.5, "crash": 1.0}
            | {"crash_group": 0.5, "unreliable": 1.0, "kill_at_migration": 0.5, "replay_commands": 2.0},
            (0.1, 0.6),
            (0.4, 1.6),
            churn_seconds=(0.3, 1.5),
            shape=ShapeHints(
                controllers=(1, 3),
                groups=(2, 2, 3),
                members=(3,),
                seconds=(2.0, 3.0),
                log_bytes_max=(3_000, 30_000, 1 << 20),
                shard_moves=0.9,
                chunk_bytes=(250, 1000, ROWS_CHUNK_BYTES),
                coordination=0.5,
                cross_shard=True,
            ),
            consensus=MIXED,
        ),
        Plan(
            "members",
            {"crash_leader": 3.0, "crash": 3.0, "terminate": 1.0, "isolate_leader": 2.0, "halves": 1.0, "minority": 2.0}
            | {"pause": 1.0, "pause_leader": 1.0, "unreliable": 1.0, "storm": 0.5, "power_cut": 1.0, "slow_disk": 1.0}
            | {"crash_while_saving": 1.0, "kill_at_log_write": 1.0, "kill_at_snapshot": 1.0}
            | {"kill_at_epoch": 3.0},
            shape=ShapeHints(groups=(1, 2), log_bytes_max=(300, 1_000, 10_000, 1 << 20), replacements=True),
        ),
        Plan(
            "pairs",
            {"crash": 3.0, "crash_leader": 3.0, "crash_group": 1.0, "terminate": 1.0, "crash_while_saving": 1.0}
            | {"isolate_leader": 3.0, "minority": 2.0, "one_way": 2.0, "cut_off_controllers": 1.0, "halves": 3.0}
            | {"pause": 1.0, "pause_leader": 2.0, "withhold": 1.0, "storm": 1.0, "slow_disk": 1.0}
            | {"stalled_disk": 0.5, "full_disk": 0.5, "power_cut": 1.0}
            | {"kill_at_epoch": 2.0, "split_at_promotion": 5.0, "reunite_at_leave": 4.0, "isolate_at_leave": 3.0},
            (0.2, 1.0),
            shape=ShapeHints(groups=(1,), reads=0.4, coordination=0.0, replacements=True, self_changing=1.0),
            consensus=MIXED,
        ),
        Plan(
            "recoveries",
            {"crash_leader": 1.0, "crash": 1.0, "isolate_leader": 1.0, "minority": 2.0, "slow_link": 1.0, "pause": 1.0}
            | {"power_cut": 1.0, "slow_disk": 1.0, "kill_at_log_write": 1.0, "kill_at_epoch": 1.0},
            churn_seconds=(0.5, 4.0),
            shape=ShapeHints(groups=(1, 2), members=(3, 3, 5), log_bytes_max=(1_000, 10_000, 1 << 20), recoveries=True),
            consensus=MIXED,
        ),
        Plan(
            "losses",
            {"crash_leader": 1.0, "crash": 1.0, "isolate_leader": 1.0, "minority": 1.0, "slow_link": 1.0, "pause": 1.0}
            | {"power_cut": 1.0, "kill_at_migration": 1.0, "kill_at_epoch": 1.0},
            churn_seconds=(0.3, 2.0),
            shape=ShapeHints(
                groups=(2, 2, 3),
                members=(3, 3, 5),
                log_bytes_max=(1_000, 10_000, 1 << 20),
                shard_moves=0.8,
                recoveries=True,
                old_directories=True,
            ),
            consensus=MIXED,
        ),
        Plan(
            "lost-locks",
            {"crash_leader": 1.0, "crash": 1.0, "isolate_leader": 1.0, "minority": 1.0, "slow_link": 1.0},
            churn_seconds=(0.5, 3.0),
            shape=ShapeHints(groups=(2, 3), members=(3,), recoveries=True, old_directories=True, cross_shard=True),
            consensus=MIXED,
        ),
        Plan(
            "short",
            _CRASHES
            | _CRASH_POINTS
            | _PARTITIONS
            | _PAUSES
            | _DISKS
            | _NETWORK
            | _REPLAYS
            | _POWER
            | _WIPES
            | {"suspend": 1.0, "kill_at_epoch": 3.0},
            (0.2, 0.7),
            (0.1, 0.5),
            churn_seconds=(0.2, 2.0),
            shape=ShapeHints(
                groups=(1, 1, 2),
                members=(3,),
                log_bytes_max=(2_000, 10_000, 1 << 20),
                chunk_bytes=(250, ROWS_CHUNK_BYTES),
                coordination=0.5,
                mistakes=KEEPING_DISKS + LOSING_DISKS,
                is_short=True,
            ),
            consensus=MIXED,
        ),
        Plan(
            "wire",
            {"unreliable": 2.0, "storm": 3.0, "withhold": 1.0, "slow_link": 1.0, "halves": 1.0, "one_way": 2.0}
            | {"isolate_leader": 1.0, "crash": 2.0, "crash_leader": 1.0, "power_cut": 1.0, "terminate": 2.0}
            | {"pause": 1.0, "pause_leader": 1.0, "suspend": 0.5, "crash_group": 0.3, "name_lookup_faults": 2.0},
            (0.4, 2.0),
            conditions=UNRELIABLE,
            churn_seconds=(3.0, 9.0),
            shape=ShapeHints(groups=(1, 2, 2), members=(3,), wire=(True,)),
        ),
    )
}
