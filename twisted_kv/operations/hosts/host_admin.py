"""Administrators' requests about hosts and load balance, for the command line, the console and the simulator."""

from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from math import inf
from random import Random
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import ControllerClerk, exchange_shards
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.errors import BadRequest, KVError, Overloaded, Unavailable
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.operations.hosts.group_count import GroupsPlan
from twisted_kv.operations.hosts.load_meter import LoadMeter
from twisted_kv.operations.hosts.messages import (
    NO_HOSTS,
    HostSummary,
    Overview,
    ServerSummary,
    from_answer,
    hash_of,
    is_named,
)
from twisted_kv.operations.hosts.overview import judge
from twisted_kv.operations.hosts.tokens import CLUSTER_CHARACTERS, JoinToken
from twisted_kv.operations.placement.balance import Imbalance, find_imbalance
from twisted_kv.operations.placement.layout import ObservedGroup, group_text
from twisted_kv.operations.placement.survival import find_needed_hosts
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller.config_changes import moved_shards, placing_nums
from twisted_kv.state_machine.hosts import GroupsSetting
from twisted_kv.state_machine.members import CONTROLLERS, MembersReport
from twisted_kv.transport.protocol import (
    ADM_HOSTS,
    ADM_LOAD,
    ADM_MEMBERS,
    CHANGE_MEMBERS,
    CUT_REQUEST,
    HOSTS_REQUESTS,
    ChangeMember,
    CutRequest,
    GroupLoad,
    HostsRequest,
)

POLL_SECONDS: Final = 0.3
SECOND_LOOK_SECONDS: Final = 1.0
TOKEN_GATEWAYS_MAX: Final = 3


class HostAdmin:
    """Sends the requests of one administrator. Methods raise a KVError.

    Args:
        seconds: timeout of each request.
        caller: the administrator on whose behalf a server asks (state_machine/users).
    """

    def __init__(
        self, clerk: ControllerClerk, network: Any, clock: IReactorTime, seconds: float, caller: str = ""
    ) -> None:
        self._clerk = clerk
        self._call_leader = LeaderPool(clock, Random(0), network)
        self._network = network
        self._clock = clock
        self._seconds = seconds
        self._caller = caller

    @property
    def controllers(self) -> Sequence[str]:
        """The endpoints that were given, plus the controllers' endpoints."""
        return self._clerk.controllers

    async def overview(self) -> Overview:
        """Return the hosts and the steps in progress. A manually configured cluster has no hosts."""
        return await self._request("list")

    async def report(self, overview: Overview) -> ClusterReport:
        """Return the status of all servers, together with the findings in an overview."""
        collector = StatusCollector(self._network, self.controllers)
        report = await collector.collect()
        if report.unserved and overview.hosts_survived >= 0:  # an election, or new connections on a busy machine
            await deferLater(self._clock, SECOND_LOOK_SECONDS)
            report = await collector.collect()
        report.placement = judge(overview)
        return report

    async def make_token(self, secret: str, seconds: float, fingerprint: bytes) -> JoinToken:
        """Return a token with which hosts can join for some time.

        Args:
            secret: a random string. Only its hash is sent.
            fingerprint: the CA's fingerprint, or empty without TLS.
        """
        overview = await self._request("token", token_hash=hash_of(secret), token_seconds=seconds)
        hosts = [host for host in overview.hosts if host.state != "removed"]
        hosts.sort(key=lambda host: (all(each.gid != CONTROLLERS for each in host.servers), host.silent_seconds))
        gateways = tuple([host.endpoint for host in hosts[:TOKEN_GATEWAYS_MAX]])
        return JoinToken(gateways, overview.cluster[:CLUSTER_CHARACTERS], fingerprint, secret)

    async def revoke_token(self, id: str) -> Overview:
        """Revoke the token with this ID, or all tokens if it is ""."""
        return await self._request("revoke", token_hash=id)

    async def remove(self, *hosts: str) -> Overview:
        """Start removing hosts. Fails with BadRequest, changing nothing, if a server would have nowhere to go."""
        return await self._request("remove", host=" ".join(hosts))

    async def keep(self, *hosts: str) -> Overview:
        """Cancel the removal of hosts."""
        return await self._request("keep", host=" ".join(hosts))

    async def replace_server(self, name: str) -> tuple[ServerSummary, int]:
        """Remove a server from its group, so that it is replaced.

        Return the server and the previous number of voters.
        """
        overview = await self.overview()
        servers = [each for host in overview.hosts for each in host.servers if each.role != "unneeded"]
        if (server := next((each for each in servers if each.name == name.strip()), None)) is None:
            raise BadRequest(
                f"no host has a server {name!r}; it may have been replaced already: host list shows the present ones"
            )
        hosted = {each.node: each.endpoint for each in servers if each.gid == server.gid}

        async def ask(action: Any, **fields: Any) -> MembersReport:
            body = CHANGE_MEMBERS.encode(ChangeMember(server.gid, action, cluster=overview.cluster, **fields))
            answer = await self.call_leader([*hosted.values()], ADM_MEMBERS, body, self._seconds)
            return from_answer(answer, MembersReport)

        members = await ask("show")
        if not members.endpoints.keys() <= hosted.keys():
            raise BadRequest(f"{group_text(server.gid)} has members that run on no host: use twisted-kv member replace")
        await ask("remove", node=server.node, identity=members.identity)
        return server, len(members.voters)

    def call_leader(self, endpoints: Sequence[str], verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        """Call a group's leader (a LeaderCall), but reject a membership change that needs a host in maintenance.

        After such a change, the host could no longer be stopped safely.
        """

        async def call() -> Any:
            request = CHANGE_MEMBERS.decode(body) if verb == ADM_MEMBERS else None
            if request is not None and request.action in ("remove", "replace", "promote", "set"):
                await self._check_maintenance(endpoints, request)
            return await self._call_leader(endpoints, verb, body, timeout)

        return ensureDeferred(call())

    async def _check_maintenance(self, endpoints: Sequence[str], request: ChangeMember) -> None:
        hosts = [host for host in (await self.overview()).hosts if host.maintenance_seconds]
        if maintained := {each.node: host.name for host in hosts for each in host.servers if each.gid == request.gid}:
            body = CHANGE_MEMBERS.encode(replace(request, action="show"))
            members = from_answer(await self._call_leader(endpoints, ADM_MEMBERS, body, self._seconds), MembersReport)
            change = request.action, request.node, request.replicas
            if names := find_needed_hosts(ObservedGroup(members), maintained, *change):
                raise BadRequest(
                    f"after this change, {group_text(request.gid)} would have no majority without {names}, which is in "
                    "maintenance and may stop at any time: wait, or end that with twisted-kv host maintain HOST --end"
                )

    async def change_settings(self, **settings: int | str | None) -> Overview:
        """Change the settings that are not None. Their names are fields of HostsRequest."""
        return await self._request("set", **settings)

    async def plan_groups(self, groups: GroupsSetting) -> GroupsPlan:
        """Return what a change of ``--groups`` would do."""
        if (plan := (await self._request("list", groups=groups)).groups_plan) is None:
            raise BadRequest(NO_HOSTS)
        return plan

    async def maintain(self, host: str, seconds: float) -> HostSummary:
        """Start a host's maintenance as soon as it may stop, and wait until it leads no group. 0 seconds ends it.

        Returns the host's summary, even after a timeout. The host is safe to stop if the summary has no
        ``stop_obstacle``.
        """
        deadline = self._clock.seconds() + self._seconds
        overview = await self._request("maintain", host=host, maintenance_seconds=seconds)
        while True:
            named = [each for each in overview.hosts if is_named(host, each.id, each.name, each.endpoint)]
            found = min(named, key=lambda each: each.state == "removed")
            is_ready = not found.stop_obstacle and all(server.role != "leader" for server in found.servers)
            if not seconds or (found.maintenance_seconds and is_ready) or self._clock.seconds() >= deadline:
                return found
            await deferLater(self._clock, POLL_SECONDS)
            action = "list" if found.maintenance_seconds else "maintain"
            overview = await self._request(action, host=host, maintenance_seconds=seconds)

    async def wait(
        self, is_done: Callable[[Overview], bool], on_progress: Callable[[Overview], None], seconds: float | None = None
    ) -> Overview:
        """Poll until ``is_done`` accepts the overview or ``seconds`` have passed, and return the last overview."""
        deadline = self._clock.seconds() + (seconds or inf)
        while True:
            try:
                overview = await self.overview()
            except Unavailable, Overloaded:  # the controllers may be moving, too
                if self._clock.seconds() + POLL_SECONDS >= deadline:  # a request ends shortly before its timeout
                    raise
                overview = await self.overview()
            if is_done(overview) or self._clock.seconds() >= deadline:
                return overview
            on_progress(overview)
            await deferLater(self._clock, POLL_SECONDS)

    async def wait_for_leaders(self, gids: Set[int]) -> None:
        """Wait until the controllers have seen a leader in each of these groups.

        It gives up without an error if a request fails, or after the first response that arrives beyond the timeout.
        """

        def are_led(overview: Overview) -> bool:
            return gids <= {each.gid for host in overview.hosts for each in host.servers if each.role == "leader"}

        with suppress(KVError):
            await self.wait(are_led, lambda _: None, self._seconds)

    async def _request(self, action: Any, **fields: Any) -> Overview:
        # The query discovers the current controllers and their cluster ID.
        cluster = (await self._clerk.owner(CONTROLLERS, timeout=self._seconds)).cluster
        body = HOSTS_REQUESTS.encode(HostsRequest(action, caller=self._caller, cluster=cluster, **fields))
        return from_answer(await self._call_leader(self.controllers, ADM_HOSTS, body, self._seconds), Overview)

    # ── balance ────────────────────────────────────────────────────────────────────────────────────

    async def find_imbalance(self, seconds: float) -> tuple[Configuration, Imbalance | None]:
        """Measure the load for ``seconds``. Return the configuration, and the imbalance if there is one."""
        newest, meter = await self._clerk.query(timeout=self._seconds), LoadMeter()
        for pause in (0, seconds):
            await deferLater(self._clock, pause)
            loads = [await self._load_of(newest, gid) for gid in newest.groups]
            if any(load.is_moving or load.configuration != newest.num for load in loads):
                raise Unavailable("shards are moving, so the load cannot be measured yet")
            meter.add(self._clock.seconds(), dict(zip(newest.groups, loads, strict=True)), newest, 0)
        nums = {num - before for num in placing_nums(newest) for before in (0, 1)}
        history = {num: await self._clerk.query(num, timeout=self._seconds) for num in sorted(nums)}
        return newest, find_imbalance(newest.shards, meter.loads(len(newest.shards)), moved_shards(newest, history))

    async def exchange(self, newest: Configuration, imbalance: Imbalance) -> Configuration:
        """Exchange the shards that ``imbalance`` names, provided that ``newest`` is still the newest configuration."""
        return await exchange_shards(self._clerk, imbalance.shards, newest.num, self._seconds)

    def _load_of(self, newest: Configuration, gid: int) -> Deferred[GroupLoad]:
        return self._call_leader(newest.groups[gid], ADM_LOAD, CUT_REQUEST.encode(CutRequest(gid)), self._seconds)
