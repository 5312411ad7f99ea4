"""Randomizes the production code's limits and timeouts (*knobs*), to reach states that the defaults never do."""

from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass, field, fields, is_dataclass
from math import inf
from random import Random
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred

from twisted_kv.client.settings import CLIENT_SETTINGS, ClientSettings
from twisted_kv.common.constants import (
    ELECTION_TICKS,
    ROWS_CHUNK_BYTES,
    SESSIONS_PER_SHARD_MAX,
    WIRE_PART_BYTES,
)
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.interfaces import INetwork
from twisted_kv.operations.placement.layout import THRESHOLDS, Thresholds
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits
from twisted_kv.replica.settings import MEMBER_SETTINGS, JournalSettings, MemberSettings
from twisted_kv.replica.tasks.consistency_check import NEVER
from twisted_kv.simulation.world.world import between, one_of
from twisted_kv.state_machine.move_commands import PULLS
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.slices import STEP_WORK
from twisted_kv.storage.settings import STORAGE_SETTINGS, StorageSettings
from twisted_kv.transport.peer_messages import ROWS_REQUEST
from twisted_kv.transport.protocol import PEER_ROWS, SHARD_PULL


@dataclass(frozen=True)
class Knobs:
    """The settings of one simulated cluster.

    Attributes:
        settings: the settings of every consensus core.
        member, storage, client: the settings of every member, data file and Clerk.
        chunk_bytes: size of the chunks that receivers of rows request.
        drift: the clocks of members run slower or faster by up to this fraction.
        part_bytes: larger messages are sent in parts, with the production transport.
        compare_seconds: time between two consistency checks of a group; NEVER: none.
        history_limits: the limits of the history that a member keeps in addition to the common part.
        thresholds: the placement rules' thresholds, in a cluster with hosts.
    """

    settings: CoreSettings = field(default_factory=CoreSettings)
    member: MemberSettings = MEMBER_SETTINGS
    storage: StorageSettings = STORAGE_SETTINGS
    client: ClientSettings = CLIENT_SETTINGS
    chunk_bytes: int = ROWS_CHUNK_BYTES
    drift: float = 0.0
    part_bytes: int = WIRE_PART_BYTES
    compare_seconds: float = NEVER
    history_limits: HistoryLimits = DEFAULT_LIMITS
    thresholds: Thresholds = THRESHOLDS

    def changed(self, **changes: Any) -> Knobs:
        """Return a copy with other values. A name can be a field of any of the nested settings.

        >>> DEFAULT_KNOBS.changed(long_keys=20).member.machine.long_keys
        20
        """
        knobs: Knobs = _take_changes(self, changes)
        assert not changes, f"unknown settings: {[*changes]}"
        return knobs

    def draw_clock_speed(self, random: Random) -> float:
        """Draw the speed of one member's clock."""
        return between(random, 1 - self.drift, 1 + self.drift) if self.drift else 1.0

    def wrap_network(self, network: INetwork) -> INetwork:
        """Wrap the network of a member so that it requests small chunks."""
        return network if self.chunk_bytes == ROWS_CHUNK_BYTES else _SmallChunks(network, self.chunk_bytes)


def _take_changes(settings: Any, changes: dict[str, Any]) -> Any:
    """Return a copy of nested settings, and remove the changes that were applied to it from ``changes``."""
    values = {each.name: changes.pop(each.name, getattr(settings, each.name)) for each in fields(settings)}
    nested = {name: _take_changes(value, changes) for name, value in values.items() if is_dataclass(value)}
    return replace(settings, **values | nested)


DEFAULT_KNOBS: Final = Knobs()


def draw_knobs(
    random: Random,
    drift: Sequence[float] = (0.0, 0.0, 0.1),
    sessions_max: Sequence[int] = (),
    chunk_bytes: Sequence[int] = (),
) -> Knobs:
    """Draw each setting, either the default or an extreme value. In some runs all have their defaults.

    Args:
        drift, sessions_max, chunk_bytes: the values to choose from. If one is empty, the usual choices apply.
    """
    extreme, machine = random.random() < 0.8, MACHINE_SETTINGS
    limits, kept_seconds, fragment = machine.replicated, MEMBER_SETTINGS.history_seconds, MEMBER_SETTINGS.fragment_bytes
    batches = MEMBER_SETTINGS.contention.batches
    core = CoreSettings(
        election_ticks=one_of(random, (5, ELECTION_TICKS, ELECTION_TICKS)),
        window_messages=one_of(random, (1, 2, 64)),
        window_bytes=one_of(random, (200, 1 << 23)),
        append_bytes_max=one_of(random, (1, 300, 1 << 20)),
        entry_bytes_max=one_of(random, (1, 200, 1 << 20)),
        committed_bytes_max=one_of(random, (1, 500, 1 << 22)),
    )
    chunk = one_of(random, chunk_bytes or (100, 250, 1000, ROWS_CHUNK_BYTES))
    sessions = _sessions(one_of(random, sessions_max or (2, 5, limits.sessions_max, limits.sessions_max)))
    drawn = {
        "results_max": one_of(random, (1, 3, limits.results_max)),
        "inline_bytes": one_of(random, (-1, 20, limits.inline_bytes)),
        "drift": one_of(random, drift),
        **_steps(one_of(random, (2, 10, STORAGE_SETTINGS.merged_rows))),
        **(chunks := _chunks(chunk, one_of(random, (1_000, 10_000, limits.history_bytes, limits.history_bytes)))),
        "history_seconds": one_of(random, (0.5, kept_seconds, kept_seconds)),
        "slice_work": (work := one_of(random, (STEP_WORK, 8 * STEP_WORK, machine.slice_work))),
        "step_work": work // 32,
        # With a low value, nearly all transactions use stepwise commit instead of batches.
        "long_keys": (long_keys := one_of(random, (1, 4, *[machine.long_keys] * 4))),
        "many_steps": max(1, long_keys // 4),
        **fragments_of(one_of(random, (100, fragment, fragment))),
        "batch_transactions": one_of(random, (2, batches.batch_transactions)),
        "batch_bytes": one_of(random, (150, batches.batch_bytes, batches.batch_bytes)),
        "patience_seconds": one_of(random, (0.01, batches.patience_seconds)),
        "journals": one_of(random, (JournalSettings(), JournalSettings(answer_bytes=500), JournalSettings(30_000))),
    }
    if extreme:
        return DEFAULT_KNOBS.changed(settings=core, **sessions, **drawn)
    is_small = chunk_bytes and chunk < ROWS_CHUNK_BYTES
    return DEFAULT_KNOBS.changed(**sessions if sessions_max else {}, **chunks if is_small else {})


def fragments_of(size: int) -> dict[str, Any]:
    """Return the changes with which a command that is more than twice this size is logged in fragments of this size."""
    large_bytes = MEMBER_SETTINGS.large_bytes if size == MEMBER_SETTINGS.fragment_bytes else 2 * size
    return {"fragment_bytes": size, "large_bytes": large_bytes}


def _sessions(count: int) -> dict[str, Any]:
    """If a shard has few sessions, they also age within seconds."""
    return {} if count == SESSIONS_PER_SHARD_MAX else {"sessions_max": count, "session_period_ms": 1500}


def _steps(rows: int) -> dict[str, Any]:
    """Tables are merged, split and deleted in steps of this many rows, and space is reclaimed after as many."""
    if rows == STORAGE_SETTINGS.merged_rows:
        return {}
    sizes = {"merged_bytes": 50 * rows, "reclaimed_bytes_min": 500 * rows}
    return sizes | dict.fromkeys(("merged_rows", "large_keys", "deleted_keys", "part_changes"), rows)


def _chunks(size: int, history_bytes: int) -> dict[str, Any]:
    """If a history's common part is small, each member keeps the same amount again, for a short time."""
    if size < ROWS_CHUNK_BYTES:  # otherwise a moving shard would need thousands of chunks for its history alone
        history_bytes = min(history_bytes, 20 * size)
    if history_bytes == MACHINE_SETTINGS.replicated.history_bytes:
        return {"chunk_bytes": size}
    return {"chunk_bytes": size, "history_bytes": history_bytes, "history_limits": HistoryLimits(3.0, history_bytes)}


class _SmallChunks:
    """An INetwork that requests rows in small chunks."""

    def __init__(self, network: INetwork, chunk_bytes: int) -> None:
        self._network = network
        self._chunk_bytes = chunk_bytes
        self.send = network.send
        self.watch = network.watch
        self.close = network.close

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        if verb == SHARD_PULL:
            body = PULLS.encode(msgspec.structs.replace(PULLS.decode(body), bytes_max=self._chunk_bytes))
        elif verb == PEER_ROWS:
            body = ROWS_REQUEST.encode(msgspec.structs.replace(ROWS_REQUEST.decode(body), bytes_max=self._chunk_bytes))
        return self._network.call(endpoint, verb, body, timeout, seconds_max)
