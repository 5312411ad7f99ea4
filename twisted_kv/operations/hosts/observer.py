"""The controller leader's soft state: the reports of hosts and groups, and which of them are unresponsive.

All of it is in memory. A new leader has no reports, so it changes nothing until most hosts have reported, and it
measures how long the others are unresponsive from the start of its leadership.
"""

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.constants import BALANCE_SECONDS_DEFAULT
from twisted_kv.common.memory.process_memory import FILLING_SHARE
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import KVError
from twisted_kv.interfaces import LeaderCall
from twisted_kv.operations.hosts.load_meter import DemandMeter, LastingLoad
from twisted_kv.operations.hosts.messages import SILENT_SECONDS, TimedReport
from twisted_kv.operations.hosts.timing_probes import UNREACHED_SECONDS
from twisted_kv.operations.placement.layout import (
    THRESHOLDS,
    HostProgram,
    HostState,
    Layout,
    ObservedGroup,
    PlacementStep,
    Thresholds,
)
from twisted_kv.operations.placement.rules import is_majority_silent
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.controller.config_changes import moved_shards
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import QueryConfiguration
from twisted_kv.state_machine.hosts import HostRow, ServerID
from twisted_kv.state_machine.members import CONTROLLERS, ServerProgress, parse_report
from twisted_kv.transport.protocol import (
    ADM_LOAD,
    ADM_MEMBERS,
    CHANGE_MEMBERS,
    CUT_REQUEST,
    ChangeMember,
    CutRequest,
    GroupLoad,
)

ASK_SECONDS: Final = 1.5
DETOUR_SECONDS: Final = 4.0
"""The timeout for querying a group leader that responded last time.

If its link has broken, a follower has time to relay the request.
"""
SERVER_SECONDS_MIN: Final = 60
"""An unresponsive server on a responsive host is not replaced sooner, since it may be starting on a busy machine."""
HANDOVER_SECONDS: Final = 3.0
KEPT_SECONDS: Final = 30.0
"""A handover has succeeded if the new leader still leads after this time."""
PAUSES_SECONDS: Final = (15.0, 60.0, 240.0, 960.0)
"""How long a host gets no leaders after its first failed handover, its second, and so on."""


class ClusterObserver:
    """Collects the input of the placement rules.

    Args:
        controllers: returns the controllers' endpoints by node, from their membership record.
        wall: returns the seconds since 1970.

    Attributes:
        reports: each host's last report, by ID.
        handovers: the leadership transfers that this controller has ordered.
    """

    def __init__(
        self,
        machine: ControllerMachine,
        controllers: Callable[[], Mapping[int, str]],
        call_leader: LeaderCall,
        clock: IReactorTime,
        wall: Callable[[], float],
        thresholds: Thresholds = THRESHOLDS,
    ) -> None:
        self._thresholds = thresholds
        self._machine = machine
        self._controllers = controllers
        self._call_leader = call_leader
        self._clock = clock
        self._wall = wall
        self.handovers = Handovers()
        self.reports: dict[str, TimedReport] = {}
        self._programs: dict[str, HostProgram | None] = {}
        self._heard_at: dict[str, float] = {}
        self._returned_at: dict[str, float] = {}
        self._led_at = -inf
        self._listening_since = clock.seconds()
        self._counting_since = clock.seconds()
        self._groups: dict[int, ObservedGroup] = {}
        self._silent_since: dict[ServerID, float] = {}
        self._load = LastingLoad(thresholds.requests_min)
        self._demand = DemandMeter()

    @property
    def cluster(self) -> str:
        """The id of the cluster; "" until it is created."""
        cluster: str = self._machine.query(QueryConfiguration(0)).cluster
        return cluster

    # ── hosts ──────────────────────────────────────────────────────────────────────────────────────

    def note_leadership(self) -> None:
        """Record that a majority has confirmed that this controller leads."""
        now = self._clock.seconds()
        if now - self._led_at > SILENT_SECONDS:  # another controller has led, or this one was paused
            self._listening_since = now
            self._count_anew()
        self._led_at = now

    def add_report(self, report: TimedReport) -> None:
        """Record the report of a host."""
        now = self._clock.seconds()
        if now - self.heard_at(report.id) >= SILENT_SECONDS:
            self._returned_at[report.id] = now
        self.reports[report.id] = report
        self._programs[report.id] = report.program or self._programs.get(report.id)
        self._heard_at[report.id] = now

    def reported_at(self, id: str) -> float:
        """Return when a host has last reported to this controller; -inf if it never has."""
        return self._heard_at.get(id, -inf)

    def heard_at(self, id: str) -> float:
        """Return when a host last reported, or when this controller started listening if that is later."""
        return max(self.reported_at(id), self._listening_since)

    def awaits_reports(self) -> bool:
        """Return whether most hosts seem unresponsive only because this controller has just become the leader."""
        hosts = [*map(self._host_state, self._machine.hosts.hosts.values())]
        return self._clock.seconds() - self._listening_since < SILENT_SECONDS and is_majority_silent(hosts)

    def is_majority_lost(self) -> bool:
        """Return whether at least half of the hosts have been unresponsive for longer than ``--replace-after``."""
        seconds, now = self._machine.hosts.header.settings.replace_seconds, self._clock.seconds()
        hosts = map(self._host_state, self._machine.hosts.hosts.values())
        return seconds >= 0 and is_majority_silent(
            [host._replace(answers=host.answers or now - self.heard_at(host.row.id) < seconds) for host in hosts]
        )

    def _count_anew(self) -> None:
        self._counting_since = self._clock.seconds()
        self._silent_since.clear()
        self._load.restart()
        self._demand.restart()

    def _is_overdue(self, silent_since: float, seconds_min: float = 0) -> bool:
        seconds = self._machine.hosts.header.settings.replace_seconds
        return seconds >= 0 and max(seconds, seconds_min) <= self._clock.seconds() - max(
            silent_since, self._counting_since
        )

    def _host_state(self, row: HostRow) -> HostState:
        report, heard_at = self.reports.get(row.id), self.reported_at(row.id)
        now, maintenance = self._clock.seconds(), max(0.0, (row.maintenance_ends_at or 0.0) - self._wall())
        if report is None or now - heard_at >= SILENT_SECONDS:
            is_lost = self._is_overdue(heard_at) and not maintenance
            return HostState(
                row, False, is_lost, 0, 0, frozenset(), None, maintenance, program=self._programs.get(row.id)
            )
        listening = frozenset([(each.gid, each.node) for each in report.servers if each.is_listening])
        leading = report.timings, maintenance, self.handovers.is_pausing(now, row.id), self._programs[row.id]
        return HostState(row, True, False, report.memory_bytes, report.disk_bytes, listening, *leading, report.usage)

    def _find_broken_links(self, hosts: Sequence[HostState]) -> frozenset[frozenset[str]]:
        """Return the pairs of hosts whose link is broken.

        Hosts that have only just returned are ignored, since an outage of a whole host says nothing about a single
        link. A new controller leader does not know about earlier outages, so the links of a host that returns within
        SILENT_SECONDS of an election can count as broken until its next reports. That can cause one needless handover.
        """
        since = self._clock.seconds() - UNREACHED_SECONDS
        present = [host for host in hosts if host.answers and host.row.state != "removed"]
        steady = {host.row.id: host.timings for host in present if self._returned_at.get(host.row.id, -inf) <= since}
        unreached = [(id, other) for id, timings in steady.items() if timings for other in timings.unreached]
        return frozenset([frozenset(link) for link in unreached if link[1] in steady])

    # ── groups ─────────────────────────────────────────────────────────────────────────────────────

    def peers(self) -> dict[int, dict[int, str]]:
        """Return the endpoints of all known servers, by gid and node. The host table's addresses take precedence."""
        peers = {gid: dict(state.members.endpoints) for gid, state in self._groups.items()}
        peers[CONTROLLERS] = dict(self._controllers())
        for row in self._machine.hosts.hosts.values():
            for server in row.needed_servers:
                peers.setdefault(server.gid, {})[server.node] = row.address.endpoint(server.slot)
        return peers

    async def observe(self) -> None:
        """Query the leader of each group that is on a host or in the configuration."""
        rows, newest = self._machine.hosts.hosts.values(), self._machine.history[-1]
        gids = sorted({CONTROLLERS, *newest.groups, *[server.gid for row in rows for server in row.needed_servers]})
        peers = self.peers()
        endpoints = {gid: sorted({*peers.get(gid, {}).values(), *newest.groups.get(gid, ())} - {""}) for gid in gids}
        answers = await gather([ensureDeferred(self._ask_group(gid, endpoints[gid])) for gid in gids])
        found = {gid: answer for gid, answer in zip(gids, answers, strict=True) if answer is not None}
        self._groups = {gid: state for gid, (state, _) in found.items()}
        self._count_silent_servers()
        self.handovers.check(self._clock.seconds(), self._groups)
        loads, settings = {gid: load for gid, (_, load) in found.items()}, self._machine.hosts.header.settings
        self._load.add(self._clock.seconds(), loads, self._machine.history[-1], settings.balance_seconds)
        if settings.groups == "auto":
            self._measure_demand(loads, settings.balance_seconds)
        else:
            self._demand.restart()

    def _measure_demand(self, loads: Mapping[int, GroupLoad], balance_seconds: int) -> None:
        hosts = map(self._host_state, self._machine.hosts.hosts.values())
        usages = {host.row.id: host.usage for host in hosts if host.usage}
        seconds = balance_seconds if balance_seconds > 0 else BALANCE_SECONDS_DEFAULT
        is_copying = any(each.answers and not each.has_caught_up for each in self._learners())
        self._demand.add(self._clock.seconds(), loads, usages, self._machine.history[-1], seconds, is_copying)

    def _learners(self) -> list[ServerProgress]:
        reports = [state.members for state in self._groups.values()]
        return [each for members in reports for each in members.progress if each.node not in members.incarnations]

    async def _ask_group(self, gid: int, endpoints: Sequence[str]) -> tuple[ObservedGroup, GroupLoad] | None:
        cluster, claimed_by = self.cluster, self._machine.query(QueryConfiguration(-1, gid)).claimed_by
        show = CHANGE_MEMBERS.encode(ChangeMember(gid, "show", cluster=cluster, identity=claimed_by))
        seconds = DETOUR_SECONDS if gid in self._groups else ASK_SECONDS
        try:
            shown = await self._call_leader(endpoints, ADM_MEMBERS, show, seconds)
            load: Any = GroupLoad(0, 0, False, ())
            if gid != CONTROLLERS:
                body = CUT_REQUEST.encode(CutRequest(gid, cluster))
                load = await self._call_leader(endpoints, ADM_LOAD, body, seconds)
        except KVError:
            return None
        if not (isinstance(shown, Done) and isinstance(load, GroupLoad)):
            return None
        members = parse_report(shown.value)
        # A recovered group counts only after an administrator has registered it as the owner of its gid.
        if claimed_by not in ("", members.identity):
            return None
        room = load.room
        return ObservedGroup(members, load.configuration, load.is_moving, sum(room.needs.values()), room), load

    def _count_silent_servers(self) -> None:
        """Record since when each server has been unresponsive.

        Only a group's leader knows which members respond, so the servers of a leaderless group are tracked only if the
        group has no data yet.
        """
        now, silent_since = self._clock.seconds(), {}
        hosts = [*map(self._host_state, self._machine.hosts.hosts.values())]
        host_ids = {server.id: host.row.id for host in hosts for server in host.row.servers}
        broken_links = self._find_broken_links(hosts)
        for host in [host for host in hosts if not host.maintenance_seconds]:
            own_links = [link for link in broken_links if host.row.id in link]
            for server in host.row.needed_servers:
                state = self._groups.get(server.gid)
                # A server is not to blame if the only broken link of its host is the one to its leader.
                if state and own_links == [{host.row.id, host_ids.get((server.gid, state.members.leader))}]:
                    continue
                is_new = server.gid != CONTROLLERS and server.gid not in self._machine.ever_joined
                if is_new if state is None else server.node not in state.answering:
                    silent_since[server.id] = self._silent_since.get(server.id, now)
        self._silent_since = silent_since

    # ── for the rules ──────────────────────────────────────────────────────────────────────────────

    def layout(self) -> Layout:
        """Return the current host table and configuration, with the latest reports."""
        machine = self._machine
        header, rows, newest = machine.hosts.header, machine.hosts.hosts.values(), machine.history[-1]
        hosts = [*map(self._host_state, rows)]
        if is_majority_silent(hosts):
            # When a partition ends, the hosts return one after the other. The last ones must not count as lost.
            self._count_anew()
        loads = self._load.loads(self._clock.seconds(), newest, header.settings.balance_seconds)
        is_filling = any(state.room.fill() >= FILLING_SHARE for state in self._groups.values())
        is_replacing = header.settings.replace_seconds >= 0
        watched = [host for host in hosts if is_replacing and host.answers and not host.maintenance_seconds]
        return Layout(
            header,
            hosts,
            self._groups,
            newest,
            frozenset(machine.ever_joined),
            frozenset([id for id, since in self._silent_since.items() if self._is_overdue(since, SERVER_SECONDS_MIN)]),
            loads,
            moved_shards(newest, machine.history) if loads or is_filling else frozenset(),
            self._find_broken_links(hosts),
            self.handovers.pending(self._groups),
            frozenset([id for host in watched for id in self.reports[host.row.id].failing]),
            self._demand.demand(newest),
            self._thresholds,
        )


class Handovers:
    """Tracks the leadership transfers that one controller has ordered, and detects failed transfers.

    A group accepts no writes during a transfer. A host that does not take over, or immediately loses leadership again,
    is therefore not asked again for a time that grows with each failure.
    """

    def __init__(self) -> None:
        self._ordered: dict[int, tuple[PlacementStep, float]] = {}  # the last step and its time, by gid
        self._failures: dict[str, tuple[int, float]] = {}  # failure count and end of backoff, by host ID

    def add(self, now: float, step: PlacementStep) -> None:
        """Record that a leadership transfer (a LEAD step) was sent."""
        self._ordered[step.gid] = step, now

    def check(self, now: float, groups: Mapping[int, ObservedGroup]) -> None:
        """Compare the requested transfers with the current leaders, and record which ones have failed."""
        for gid, (step, ordered_at) in [*self._ordered.items()]:
            state, seconds = groups.get(gid), now - ordered_at
            is_leading = state is not None and state.members.leader == step.node
            if seconds >= KEPT_SECONDS:
                del self._ordered[gid]
                if is_leading and not self.is_pausing(now, step.host):
                    self._failures.pop(step.host, None)
            elif state is not None and not is_leading and seconds >= HANDOVER_SECONDS:
                del self._ordered[gid]
                # The host is not to blame if it was stopped, or if an administrator has chosen another leader.
                chosen = state.members.chosen_seconds
                if step.node in state.answering and (chosen is None or chosen > seconds):
                    self._note_failure(now, step.host)

    def pending(self, groups: Mapping[int, ObservedGroup]) -> frozenset[int]:
        """Return the gids of the groups whose leadership transfer has neither completed nor failed yet."""
        leaders = {gid: state.members.leader for gid, state in groups.items()}
        return frozenset([gid for gid, (step, _) in self._ordered.items() if leaders.get(gid) != step.node])

    def is_pausing(self, now: float, id: str) -> bool:
        """Return whether a host must not be given a leader now, because a transfer to it failed recently."""
        return id in self._failures and now < self._failures[id][1]

    def _note_failure(self, now: float, id: str) -> None:
        if not self.is_pausing(now, id):
            count = self._failures.get(id, (0, 0.0))[0]
            self._failures[id] = count + 1, now + PAUSES_SECONDS[min(count, len(PAUSES_SECONDS) - 1)]
