"""Randomizes the production code's limits and timeouts (*knobs*), to reach states that the defaults never do.

Values are passed as arguments where the production classes have them. Others, such as the sizes of session tables, are
patched for one run.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from math import inf
from random import Random
from typing import Final
from unittest.mock import patch

import msgspec
from twisted.internet.defer import Deferred

from twisted_kv.common.constants import (
    ELECTION_TICKS,
    ROWS_CHUNK_BYTES,
    SESSION_RESULTS_MAX,
    SESSIONS_PER_SHARD_MAX,
    WIRE_BODY_BYTES_MAX,
    WIRE_PART_BYTES,
)
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.interfaces import INetwork
from twisted_kv.operations.admin import backup_snapshots
from twisted_kv.replica.handlers import controller_handlers
from twisted_kv.replica.handlers import watch_handlers as watch_polls
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits
from twisted_kv.replica.log import proposals, space_reclaimer, work_queue
from twisted_kv.replica.tasks import reporter
from twisted_kv.replica.tasks.consistency_check import NEVER
from twisted_kv.simulation.world.world import between, one_of
from twisted_kv.state_machine import large_dict, sessions, slices
from twisted_kv.state_machine.group import extents, group_state
from twisted_kv.state_machine.keys import history, key_table
from twisted_kv.state_machine.move_commands import PULLS
from twisted_kv.state_machine.sessions import RESULT_INLINE_BYTES
from twisted_kv.state_machine.shards import shard
from twisted_kv.state_machine.slices import SLICE_WORK, STEP_WORK
from twisted_kv.storage import run_table
from twisted_kv.transport import chunks
from twisted_kv.transport.protocol import KV_WATCH, PEER_ROWS, POLL_SECONDS, ROWS_REQUEST, SHARD_PULL

WATCH_POLL_SECONDS: Final = 2.0
"""A shorter watch poll than real servers use.

The simulated network silently loses some requests, which the production transport's connections would notice.
"""


class Knobs(msgspec.Struct, frozen=True):
    """The settings of one run.

    Attributes:
        settings: the settings of every consensus core.
        chunk_bytes: size of the chunks that receivers of rows request.
        sessions_max: sessions per shard; if they are few, they also age within seconds.
        results_max: stored results per session.
        inline_bytes: larger results get a row of their own; −1: all results do.
        drift: the clocks of members run slower or faster by up to this fraction.
        part_bytes: larger messages are sent in parts, with the production transport.
        compare_seconds: time between two consistency checks of a group; NEVER: none.
        merged_rows: number of rows that are merged in one step in a data file. A shard with more keys than this is kept
            in parts, and space is reclaimed after about as many deletions.
        history_bytes: size of the changes that all members of a group keep of a shard.
        history_seconds: how long these changes are kept after the last watch.
        report_seconds: how often a group reports its last committed entry, or None for the production interval.
        slice_work: the work on a state machine after which its replica pauses.
        long_keys: work on more keys than this is long-running, and is split up or interleaved with other work.
        fragment_bytes: a command that is more than twice as long is logged in fragments of this size.
    """

    settings: CoreSettings = CoreSettings()
    chunk_bytes: int = ROWS_CHUNK_BYTES
    sessions_max: int = SESSIONS_PER_SHARD_MAX
    results_max: int = SESSION_RESULTS_MAX
    inline_bytes: int = RESULT_INLINE_BYTES
    drift: float = 0.0
    part_bytes: int = WIRE_PART_BYTES
    compare_seconds: float = NEVER
    merged_rows: int = run_table.MERGED_ROWS
    history_bytes: int = history.HISTORY_BYTES_MAX
    history_seconds: float = watch_polls.HISTORY_KEPT_SECONDS
    report_seconds: float | None = None
    slice_work: int = SLICE_WORK
    long_keys: int = extents.LONG_KEYS
    fragment_bytes: int = proposals.FRAGMENT_BYTES

    @property
    def history_limits(self) -> HistoryLimits:
        """The limits of the history that a member keeps in addition to ``history_bytes``.

        If ``history_bytes`` is small, the member keeps the same amount again, for a short time.
        """
        is_small = self.history_bytes != DEFAULT_KNOBS.history_bytes
        return HistoryLimits(3.0, self.history_bytes) if is_small else DEFAULT_LIMITS

    def draw_clock_speed(self, random: Random) -> float:
        """Draw the speed of one member's clock."""
        return between(random, 1 - self.drift, 1 + self.drift) if self.drift else 1.0

    def wrap_network(self, network: INetwork) -> INetwork:
        """Wrap the network of a member so that it requests small chunks."""
        return network if self.chunk_bytes == ROWS_CHUNK_BYTES else _SmallChunks(network, self.chunk_bytes)

    @contextmanager
    def patched(self) -> Iterator[None]:
        """Patch the limits that cannot be passed as arguments, for the duration of a run."""
        with ExitStack() as stack:
            # A backup whose request is lost must end within the time that a run gives its last calls.
            stack.enter_context(patch.object(backup_snapshots, "SNAPSHOT_SECONDS", 5.0))
            stack.enter_context(patch.object(shard, "SESSIONS_MAX", self.sessions_max))
            stack.enter_context(patch.object(shard, "RESULTS_MAX", self.results_max))
            stack.enter_context(patch.object(sessions, "RESULT_INLINE_BYTES", self.inline_bytes))
            stack.enter_context(patch.object(chunks, "PART_BYTES", self.part_bytes))
            stack.enter_context(patch.object(chunks, "PARTS_MAX", 2 * WIRE_BODY_BYTES_MAX // self.part_bytes))
            stack.enter_context(patch.object(history, "HISTORY_BYTES_MAX", self.history_bytes))
            stack.enter_context(patch.object(watch_polls, "HISTORY_KEPT_SECONDS", self.history_seconds))
            stack.enter_context(patch.object(watch_polls, "WATCH_POLL_SECONDS", WATCH_POLL_SECONDS))
            stack.enter_context(patch.dict(POLL_SECONDS, {KV_WATCH: WATCH_POLL_SECONDS}))
            stack.enter_context(patch.object(work_queue, "SLICE_WORK", self.slice_work))
            stack.enter_context(patch.object(slices, "LARGER_STEP_WORK", self.slice_work // 32))
            if self.sessions_max != SESSIONS_PER_SHARD_MAX:
                stack.enter_context(patch.object(group_state, "SESSION_PERIOD_MS", 1500))
            stack.enter_context(patch.object(extents, "LONG_KEYS", self.long_keys))
            if self.fragment_bytes != proposals.FRAGMENT_BYTES:
                stack.enter_context(patch.object(proposals, "FRAGMENT_BYTES", self.fragment_bytes))
                stack.enter_context(patch.object(proposals, "LARGE_BYTES", 2 * self.fragment_bytes))
            if self.report_seconds is not None:
                stack.enter_context(patch.object(reporter, "REPORT_SECONDS", 0.0))
                stack.enter_context(
                    patch.object(controller_handlers, "CONFIGURATION_POLL_SECONDS", self.report_seconds)
                )
            if self.merged_rows != run_table.MERGED_ROWS:
                stack.enter_context(patch.object(run_table, "MERGED_ROWS", self.merged_rows))
                stack.enter_context(patch.object(run_table, "MERGED_BYTES", 50 * self.merged_rows))
                stack.enter_context(patch.object(key_table, "SPLIT_KEYS", self.merged_rows))
                stack.enter_context(patch.object(key_table, "DELETED_AT_ONCE", self.merged_rows))
                stack.enter_context(patch.object(space_reclaimer, "DELETED_BYTES_MIN", 500 * self.merged_rows))
                stack.enter_context(patch.object(large_dict, "LARGE_KEYS", self.merged_rows))
                stack.enter_context(patch.object(history, "PART_CHANGES", self.merged_rows))
            yield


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
    extreme = random.random() < 0.8
    knobs = Knobs(
        settings=CoreSettings(
            election_ticks=one_of(random, (5, ELECTION_TICKS, ELECTION_TICKS)),
            window_messages=one_of(random, (1, 2, 64)),
            window_bytes=one_of(random, (200, 1 << 23)),
            append_bytes_max=one_of(random, (1, 300, 1 << 20)),
            entry_bytes_max=one_of(random, (1, 200, 1 << 20)),
            committed_bytes_max=one_of(random, (1, 500, 1 << 22)),
        ),
        chunk_bytes=one_of(random, chunk_bytes or (100, 250, 1000, ROWS_CHUNK_BYTES)),
        sessions_max=one_of(random, sessions_max or (2, 5, SESSIONS_PER_SHARD_MAX, SESSIONS_PER_SHARD_MAX)),
        results_max=one_of(random, (1, 3, SESSION_RESULTS_MAX)),
        inline_bytes=one_of(random, (-1, 20, RESULT_INLINE_BYTES)),
        drift=one_of(random, drift),
        merged_rows=one_of(random, (2, 10, run_table.MERGED_ROWS)),
        history_bytes=one_of(random, (1_000, 10_000, history.HISTORY_BYTES_MAX, history.HISTORY_BYTES_MAX)),
        history_seconds=one_of(random, (0.5, watch_polls.HISTORY_KEPT_SECONDS, watch_polls.HISTORY_KEPT_SECONDS)),
        slice_work=one_of(random, (STEP_WORK, 8 * STEP_WORK, SLICE_WORK)),
        long_keys=one_of(random, (1, 4, extents.LONG_KEYS)),
        fragment_bytes=one_of(random, (100, proposals.FRAGMENT_BYTES, proposals.FRAGMENT_BYTES)),
    )
    if knobs.chunk_bytes < ROWS_CHUNK_BYTES:
        # Otherwise a moving shard would need thousands of chunks for its history alone.
        knobs = msgspec.structs.replace(knobs, history_bytes=min(knobs.history_bytes, 20 * knobs.chunk_bytes))
    if extreme:
        return knobs
    requested = {"sessions_max": knobs.sessions_max} if sessions_max else {}
    if chunk_bytes:
        requested["chunk_bytes"] = knobs.chunk_bytes
    if requested.get("chunk_bytes", ROWS_CHUNK_BYTES) < ROWS_CHUNK_BYTES:
        requested["history_bytes"] = knobs.history_bytes
    return msgspec.structs.replace(DEFAULT_KNOBS, **requested)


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
