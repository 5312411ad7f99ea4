"""Draws a run's *shape* from its seed: the cluster, the workload, and everything else except the faults."""

from collections.abc import Iterable, Mapping, Sequence
from random import Random
from typing import Final, Literal

import msgspec

from twisted_kv.common.constants import COMMAND_BYTES_MAX
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.simulation.cluster.member_factory import CORE_KINDS
from twisted_kv.simulation.nemesis.plans import MIXED, Plan, ShapeHints
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS, Knobs, draw_knobs, fragments_of
from twisted_kv.simulation.workloads.keys import LARGE_VALUE_CHARACTERS
from twisted_kv.simulation.world.world import one_of

TIMEOUT_SECONDS_MAX: Final = 10.0
CLOSING_SECONDS: Final = (0.3, 2.0)
SELF_CHANGING: Final = ((2, 0), (2, 0), (2, 1), (3, 1))
"""The (voters, spares) choices for a group that changes its voters by itself."""

Ending = Literal["all heals", "a majority heals", "the power fails"]
ENDINGS: Final[Sequence[Ending]] = ("all heals", "the power fails", "a majority heals", "a majority heals")
FRAGMENT_BYTES_MIN: Final = LARGE_VALUE_CHARACTERS[1] * MEMBER_SETTINGS.fragment_bytes // COMMAND_BYTES_MAX
"""The smallest fragment size in runs with large values.

The largest value then has as many fragments as a real server's largest command.
"""

LOG_MESSAGES_MAX: Final = 500
"""The longest log of a run that adds members, in messages. With the default settings, a log fills 32."""
SMALL_ENTRY_BYTES: Final = 100


class Shape(msgspec.Struct, frozen=True):
    """The parameters of a run that are drawn from its seed, apart from the faults.

    Attributes:
        groups: gid → number of members.
        log_bytes_max: small values cause frequent checkpoints and snapshots.
        single_writer_clients: clients that are the only writer of their keys.
        random_clients: clients that use shared keys.
        keys: number of shared keys.
        full_mix: whether to use all operations, not only the operations of the public Raft courses.
        timeouts: the timeouts in seconds, assigned to clients and administrators in rotation. Short ones cause unknown
            outcomes.
        seconds: virtual duration of the faults.
        administrators: number of clients that change configurations, if the plan has such changes.
        reads: share of reads among the calls; None: as in the mix.
        ending: how the faults end.
        shared_clerk: whether all clients use one Clerk.
        concurrent_calls: concurrent calls of a ``RandomClient``.
        conditional: share of the appends of a ``RandomClient`` that are made by updates and transactions. If there are
            any, keys that expire are used too.
        coordination: whether some clients use watches, leases and locks.
        cancels: share of the calls that are cancelled.
        closing_seconds: (least, most) time after which a Clerk is closed and replaced; None: never.
        shard_moves: whether administrators keep moving the shards in use.
        wire: whether to use the production transport on simulated TCP.
        large_value_clients: clients with large values.
        short_lived_key_clients: clients with short-lived keys.
        replacements, recoveries, old_directories: as in ``ShapeHints``.
        mistake: one of ``ShapeHints.mistakes``, or "".
        lost_phase: one of ``ShapeHints.lost_phases``, or "".
        wipes_founder: whether a server loses its directory while its group forms.
        is_short: as in ``ShapeHints``. Only some of the clients with scans, leases, watches and locks are used, and the
            idle cluster is checked in some runs only.
        warmup_seconds: the virtual time for which clients run before the faults begin, unless the run is short.
        extra_seconds_max: with too little load, the phases before and during the faults are each extended by this.
        one_process, rivals, knobs, spares: as for ``ClusterOptions``.
        apart_from_clients: whether isolated members cannot be reached by clients either.
    """

    groups: Mapping[int, int]
    log_bytes_max: int
    single_writer_clients: int
    random_clients: int
    keys: int
    full_mix: bool
    timeouts: tuple[float, ...]
    seconds: float
    controllers: int = 3
    administrators: int = 1
    reads: float | None = None
    one_process: bool = False
    rivals: Mapping[int, int] = {}
    knobs: Knobs = DEFAULT_KNOBS
    ending: Ending = "all heals"
    apart_from_clients: bool = True
    shared_clerk: bool = False
    concurrent_calls: int = 1
    conditional: float = 0.0
    coordination: bool = False
    cancels: float = 0.0
    closing_seconds: tuple[float, float] | None = None
    shard_moves: bool = False
    wire: bool = False
    large_value_clients: int = 0
    short_lived_key_clients: int = 0
    replacements: bool = False
    recoveries: bool = False
    old_directories: bool = False
    mistake: str = ""
    lost_phase: str = ""
    wipes_founder: bool = False
    is_short: bool = False
    warmup_seconds: float = 0.5
    extra_seconds_max: float = 12.0
    spares: Mapping[int, int] = {}


def draw_shape(random: Random, plan: Plan) -> Shape:
    """Draw everything except the faults (swarm testing: each run uses only some of the possible values)."""
    hints = plan.shape
    groups = {100 + number: one_of(random, hints.members) for number in range(one_of(random, hints.groups))}
    first_gid = next(iter(groups))
    shape = Shape(
        groups=groups,
        log_bytes_max=one_of(random, hints.log_bytes_max),
        single_writer_clients=one_of(random, (1,) if hints.is_short else (1, 3)),
        random_clients=one_of(random, (1, 2) if hints.is_short else (2, 4)),
        keys=one_of(random, (1, 3, 8)),
        full_mix=random.random() < 0.5,
        timeouts=tuple(one_of(random, (0.4, 1.5, TIMEOUT_SECONDS_MAX)) for _ in range(3)),
        seconds=one_of(random, (0.7, 1.5) if hints.is_short else hints.seconds),
        controllers=one_of(random, hints.controllers),
        administrators=one_of(random, hints.administrators),
        reads=hints.reads,
        one_process=hints.one_process,
        rivals={first_gid: groups[first_gid]} if hints.rivals else {},
        knobs=DEFAULT_KNOBS if plan.has_no_faults or hints.default_limits else _draw_usable_knobs(random, hints),
        # With a single process, a majority cannot recover while the others stay down. Replacing a server needs a
        # majority too.
        ending=one_of(random, ENDINGS[:2] if hints.one_process or hints.replacements or hints.recoveries else ENDINGS),
        apart_from_clients=random.random() < 0.5,
        shared_clerk=random.random() < hints.shared_clerk,
        concurrent_calls=one_of(random, hints.concurrent_calls),
        cancels=0.0 if plan.has_no_faults else one_of(random, hints.cancels),
        closing_seconds=None if plan.has_no_faults else one_of(random, (None, None, CLOSING_SECONDS)),
        shard_moves=random.random() < hints.shard_moves,
        wire=one_of(random, hints.wire),
        short_lived_key_clients=one_of(random, hints.short_lived_key_clients),
        conditional=one_of(random, (0.0, 0.3, 0.8)),
        coordination=random.random() < hints.coordination,
        replacements=hints.replacements,
        recoveries=hints.recoveries,
        old_directories=hints.old_directories,
        is_short=hints.is_short,
    )
    if hints.lost_phases and (phase := one_of(random, hints.lost_phases)):
        shape = msgspec.structs.replace(shape, lost_phase=phase, single_writer_clients=1, random_clients=1)
    if shape.old_directories or shape.lost_phase == "serving":
        # With lost deletions, the linearizability check would take too long.
        simple = {"full_mix": False, "conditional": 0.0, "coordination": not shape.old_directories}
        shape = msgspec.structs.replace(shape, single_writer_clients=0, **simple)
    if hints.replacements or hints.recoveries:
        shape = _with_replayable_log(shape)
    if hints.mistakes:
        shape = _with_mistake(random, shape, one_of(random, hints.mistakes))
    if shape.wire:
        shape = _with_parts(random, shape)
    # A recovery needs another group.
    can_change = not hints.one_process and not (hints.recoveries and len(groups) == 1)
    if can_change and random.random() < hints.self_changing:
        gid, (voters, spares) = max(groups), one_of(random, SELF_CHANGING)
        shape = msgspec.structs.replace(shape, groups={**groups, gid: voters}, spares={gid: spares} if spares else {})
    return shape


def draw_consensus(random: Random, wanted: str, gids: Iterable[int]) -> Mapping[int, str]:
    """Return the consensus core of the controllers and of each group."""
    return {gid: one_of(random, tuple(CORE_KINDS)) if wanted == MIXED else wanted for gid in gids}


def _with_replayable_log(shape: Shape) -> Shape:
    """Limit the log to ``LOG_MESSAGES_MAX`` messages.

    A new member replays the whole log, one message per round trip. With tiny messages that is no faster than the
    clients write, so each new member would need twice as long as the previous one until the log is compacted.
    """
    message_bytes = max(shape.knobs.settings.append_bytes_max, SMALL_ENTRY_BYTES)
    return msgspec.structs.replace(shape, log_bytes_max=min(shape.log_bytes_max, LOG_MESSAGES_MAX * message_bytes))


def _with_mistake(random: Random, shape: Shape, mistake: str) -> Shape:
    reporting = shape.knobs.changed(report_seconds=0.0, configuration_poll_seconds=0.2)
    return msgspec.structs.replace(
        shape,
        groups={100: 3, 101: 3} if mistake == "other group" else shape.groups,
        knobs=reporting if mistake == "older copies" else shape.knobs,
        ending=one_of(random, ENDINGS[:2]),
        mistake=mistake,
        wipes_founder=random.random() < 0.25,
    )


def _with_parts(random: Random, shape: Shape) -> Shape:
    """Return a shape in which messages are sent in parts, because either values are large or parts are small."""
    if random.random() < 0.4:
        # With thousands of fragments a value would still be on its way when the run ends. No real command has that
        # many.
        knobs = shape.knobs.changed(**fragments_of(max(shape.knobs.member.fragment_bytes, FRAGMENT_BYTES_MIN)))
        return msgspec.structs.replace(shape, large_value_clients=1, knobs=knobs)
    part_bytes = one_of(random, (150, 400, 2_000))
    return msgspec.structs.replace(shape, knobs=shape.knobs.changed(part_bytes=part_bytes))


def _draw_usable_knobs(random: Random, hints: ShapeHints) -> Knobs:
    """Draw settings with which a group without faults keeps its leader.

    With the shortest election timeout and very different clocks, followers would start elections between two
    heartbeats.
    """
    knobs = draw_knobs(random, hints.drift, hints.sessions_max, hints.chunk_bytes)
    slowest, fastest = 1 - knobs.drift, 1 + knobs.drift
    if knobs.settings.election_ticks * slowest <= 1.2 * knobs.settings.heartbeat_ticks * fastest:
        return knobs.changed(drift=0.1)
    return knobs
