"""Collects the status of the whole cluster once a second while browsers watch, and sends them what has changed.

The leaders are also asked for the load of their shards. Errors are part of the data that is sent.
"""

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from twisted.internet.defer import CancelledError, Deferred, DeferredLock
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger

from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.cluster_status.activity import Activity, collect_activity, slow_requests
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.operations.cluster_status.poll import StatusSample, poll_status
from twisted_kv.operations.cluster_status.query import IPlainNetwork, query_all
from twisted_kv.operations.cluster_status.report import NO_REPORT, ClusterReport, representative_member
from twisted_kv.operations.hosts.messages import Overview
from twisted_kv.web.console_state import Parts, placement_part, state_parts
from twisted_kv.web.request_rates import request_rates
from twisted_kv.web.timeline import Timeline

SAMPLE_SECONDS: Final = 1.0
TICK_SECONDS: Final = 2.0
_log: Final = Logger(__name__)


class IBrowser(Protocol):
    """A browser that is subscribed to the cluster's state."""

    def send(self, parts: bytes) -> None:
        """Send the changed parts, as JSON."""

    def tick(self) -> None:
        """Send a keepalive, since collecting the status may take long."""


class ClusterWatch:
    """Polls a cluster's state while browsers are subscribed, and sends them the changes.

    Args:
        network: queries the servers.
        controllers: returns the first servers to query.
        clock: schedules the samples.
        wall_clock: returns seconds since 1970, to be shown.
        own_state: returns the state of this server.
        overview: asks the controllers about the hosts. It is None if this server is not a host.
    """

    def __init__(
        self,
        network: IPlainNetwork,
        controllers: Callable[[], Sequence[str]],
        clock: Any,
        wall_clock: Callable[[], float],
        own_state: Callable[[], Mapping[str, Any]],
        overview: Callable[[], Awaitable[Overview]] | None = None,
    ) -> None:
        self._network = network
        self._controllers = controllers
        self._collector = StatusCollector(network, ())
        self._clock = clock
        self._wall_clock = wall_clock
        self._own_state = own_state
        self._ask_overview = overview
        self._placement: Parts | None = None
        self._timeline = Timeline()
        self._browsers: list[IBrowser] = []
        self._polling: Deferred[None] | None = None
        self._ticking = LoopingCall(self._tick)
        self._ticking.clock = clock
        self._sent: dict[str, bytes] = {}
        self._loads: dict[int, dict[int, Sequence[int]]] = {}
        self._loads_before: dict[int, dict[int, Sequence[int]]] = {}
        self._loads_from: dict[int, str] = {}
        self._answers: dict[str, Any] = {}
        self._answers_before: dict[str, Any] = {}
        self._activity: tuple[float, Activity] | None = None
        self._activity_lock = DeferredLock()
        self.report = NO_REPORT

    @property
    def browser_count(self) -> int:
        """Number of browsers."""
        return len(self._browsers)

    def add(self, browser: IBrowser) -> None:
        """Add a browser, and send it the current state if that is known."""
        self._browsers.append(browser)
        if len(self._browsers) == 1:
            self._sent = {}  # the old state's age is unknown
            self._ticking.start(TICK_SECONDS, now=False)
            self._polling = Deferred.fromCoroutine(self._poll())
            self._polling.addErrback(self._on_poll_ended)
        elif self._sent:
            browser.send(self.full_state())

    def remove(self, browser: IBrowser) -> None:
        """Remove a browser. Collection stops when none is left."""
        if browser in self._browsers:
            self._browsers.remove(browser)
            if not self._browsers:
                self.close()

    def full_state(self) -> bytes:
        """Return the whole current state, as JSON."""
        return _join_parts(self._sent)

    async def activity(self) -> Activity:
        """Return the cluster's activity, with user and key names unredacted.

        It is collected at most once per interval.
        """
        async with self._activity_lock:
            if self._activity is None or self._clock.seconds() - self._activity[0] >= SAMPLE_SECONDS:
                found = await collect_activity(self._network, self.report)
                self._activity = self._clock.seconds(), found
            return self._activity[1]

    def close(self) -> None:
        """Stop collecting."""
        self._browsers = []
        if self._ticking.running:
            self._ticking.stop()
        looking, self._polling = self._polling, None
        if looking is not None:
            looking.cancel()

    def _on_poll_ended(self, failure: Any) -> None:
        if not failure.check(CancelledError):
            _log.failure("The console no longer collects the status", failure, event="console_broke")

    async def _poll(self) -> None:
        while True:
            try:
                await poll_status(self._collect, self._clock, SAMPLE_SECONDS, self._on_sample)
            except (KVError, CommandRefused) as error:
                self._send_changes({"trouble": str(error), **self._common_parts()})
            await deferLater(self._clock, SAMPLE_SECONDS)

    async def _collect(self) -> ClusterReport:
        self._collector.controllers = self._controllers()
        report = await self._collector.collect()
        await self._query_members(report)
        if self._ask_overview is not None:
            try:
                self._placement = placement_part(await self._ask_overview(), report)
            except KVError:  # unlike the status, the overview needs a majority of the controllers
                self._placement = self._placement and self._placement | {"is_current": False}
        return report

    async def _query_members(self, report: ClusterReport) -> None:
        """Fetch the shard loads from the leaders, which serve the reads, and the slow requests from all members."""
        representatives = {gid: representative_member(members) for gid, members in report.groups.items() if members}
        leaders = {gid: member.endpoint for gid, member in representatives.items() if member.role == "leader"}
        endpoints = [member.endpoint for members in report.groups.values() for member in members]
        answers = await query_all(self._network, list(dict.fromkeys(endpoints)), "loads")
        answered = {at: answer for at, answer in answers.items() if isinstance(answer, dict)}
        same = {gid: self._loads[gid] for gid, at in leaders.items() if self._loads_from.get(gid) == at}
        self._loads_before = {gid: loads for gid, loads in same.items() if leaders[gid] in answered}
        self._loads = {gid: _loads_by_shard(answered[at]["loads"]) for gid, at in leaders.items() if at in answered}
        self._loads_from = {gid: at for gid, at in leaders.items() if at in answered}
        self._answers_before, self._answers = self._answers, answered

    def _on_sample(self, seen: StatusSample) -> None:
        self.report = seen.report
        parts = state_parts(seen, _loads_of_owners(self._loads, seen), _loads_of_owners(self._loads_before, seen))
        self._timeline.add_sample(parts, self._wall_clock())
        parts |= {"timeline": self._timeline.events(), "placement": self._placement}
        parts["slow"] = slow_requests(seen.report, self._answers)
        parts["requests"] = request_rates(self._answers_before, self._answers, seen.seconds)
        self._send_changes({"trouble": None, **parts, **self._common_parts()})

    def _common_parts(self) -> Parts:
        return {"here": self._own_state(), "seen": round(self._wall_clock(), 1)}

    def _send_changes(self, parts: Parts) -> None:
        written = {name: json.dumps(part, separators=(",", ":")).encode() for name, part in parts.items()}
        changed = {name: text for name, text in written.items() if self._sent.get(name) != text}
        self._sent |= written
        text = _join_parts(changed)
        for watcher in tuple(self._browsers):
            watcher.send(text)

    def _tick(self) -> None:
        for watcher in tuple(self._browsers):
            watcher.tick()


def _loads_by_shard(flat: Sequence[int]) -> dict[int, Sequence[int]]:
    """Return [keys, bytes, writes, reads] by shard, summing the copies if a server has several of one shard.

    >>> _loads_by_shard([7, 1, 10, 3, 4, 7, 1, 1, 1, 1])
    {7: [2, 11, 4, 5]}
    """
    found: dict[int, Sequence[int]] = {}
    for offset in range(0, len(flat), 5):
        shard, *figures = flat[offset : offset + 5]
        found[shard] = [one + other for one, other in zip(found.get(shard, (0, 0, 0, 0)), figures, strict=True)]
    return found


def _loads_of_owners(loads: Mapping[int, Mapping[int, Sequence[int]]], seen: StatusSample) -> dict[int, Sequence[int]]:
    """Return the load of each shard as reported by its owner."""
    owners = enumerate(seen.report.config.shards)
    return {shard: loads[gid][shard] for shard, gid in owners if gid in loads and shard in loads[gid]}


def _join_parts(parts: Mapping[str, bytes]) -> bytes:
    return b"{%s}" % b",".join(b'"%s":%s' % (name.encode(), text) for name, text in parts.items())
