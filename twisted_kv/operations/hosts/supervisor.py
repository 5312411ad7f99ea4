"""Runs the servers that the host table assigns to this host, and reports their state to the controllers.

The host stores its row before acting on it. After a restart it runs the same servers without contacting the
controllers, so a cluster recovers from a power failure. It deletes a directory only when its row says so, never because
a server is missing from the row.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, Protocol

from msgspec import Struct, field
from msgspec.structs import asdict, replace
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv._version import __version__
from twisted_kv.common.codec import Malformed
from twisted_kv.errors import BadRequest, KVError, NotAuthorized, StartRefused, Unavailable
from twisted_kv.interfaces import INetwork, LeaderCall, LostAnswer, NotSent
from twisted_kv.operations.hosts.messages import (
    ENROLL_REQUESTS,
    HOST_REPORTS,
    Assignment,
    EnrollRequest,
    ReportAnswer,
    ServerReport,
    SupervisorReport,
    TimedReport,
    from_answer,
)
from twisted_kv.operations.hosts.timing_probes import TimingProbes
from twisted_kv.operations.placement.layout import HostProgram, HostTimings, HostUsage
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.hosts import HostRow, PlacementSettings, ServerID, ServerRow
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.state_machine.users import OutdatedUsers, Users
from twisted_kv.transport.protocol import ANSWERS, HOST_ENROLL, HOST_REPORT, IAM, WHO, WHO_REQUEST, Who

REPORT_SECONDS: Final = 5.0
ENROLL_SECONDS: Final = 4.0
BUSY_PAUSE_SECONDS: Final = 0.1
"""The delay between reports while a server is starting or being deleted, because the leader is waiting for that."""
RETRY_SECONDS: Final = 0.5
WARNING_SECONDS: Final = 10.0
"""A host logs a warning when it has not reached the controllers for this long, and again after ten times as long."""
PROGRAM: Final = HostProgram(__version__, FEATURE_LEVEL)

type GuestCall = Callable[[str, str, bytes, float], Deferred[bytes]]
"""A function like ``INetwork.call`` that connects without a client certificate."""


class HostRecord(Struct, frozen=True):
    """What a host stores.

    Attributes:
        secret: authenticates the host's ID to the controllers.
        assignment: the latest assignment. Its row has the address, zone and slots from the host's own options.
        initial_settings: the settings of a new cluster, until its controller has stored them.
        first_options: the options with which that controller creates the cluster.
        options: the host's options at its last start, by name, except those in its row.
    """

    secret: str
    assignment: Assignment
    initial_settings: PlacementSettings | None = field(default=None, name="founding")
    first_options: dict[str, int] = {}
    options: dict[str, Any] = {}

    @property
    def row(self) -> HostRow:
        """The row of the host."""
        return self.assignment.row

    def with_row(self, **changes: Any) -> HostRecord:
        """Return the record with these fields of the row changed."""
        return replace(self, assignment=replace(self.assignment, row=replace(self.row, **changes)))


class ServerAddresses(NamedTuple):
    """The server options that change at run time: its peers' endpoints by node, and the controllers' endpoints."""

    peers: Mapping[int, str]
    controllers: Sequence[str]


class ProcessState(NamedTuple):
    """The state of a server's process: listening, starting, or exited with an error. ``failing`` means a crash loop."""

    is_listening: bool = False
    is_starting: bool = False
    error: str = ""
    is_failing: bool = False


class IServers(Protocol):
    """The processes and directories of a host."""

    def run(self, server: ServerRow, addresses: ServerAddresses) -> None:
        """Keep a server running. If it is already running, give it the current addresses."""

    def stop(self, server: ServerRow, delete: bool) -> Deferred[None]:
        """Stop a server if it is running. With ``delete``, also delete its directory if there is one."""

    def state(self, server: ServerRow) -> ProcessState:
        """Return the state of a server."""

    def free_bytes(self) -> tuple[int, int]:
        """Return the free memory and disk space."""

    def usage(self) -> HostUsage:
        """Return the memory for members, and the recent CPU use."""

    def time_sync(self) -> Deferred[float]:
        """Sync a small write to the disk, and return how many seconds that took. Fails with OSError."""


class Supervisor:
    """Runs one host's servers according to the host table, and reports to the controllers.

    Args:
        save: stores the record durably.
        token: the secret of the token that the host was started with; "" if there is none.
        gateways: additional host endpoints, from that token.

    Attributes:
        users: the table of users, for logins at this host.
        problem: why the last report has failed; "" if it has not.
    """

    log = Logger(__name__)

    def __init__(
        self,
        record: HostRecord,
        save: Callable[[HostRecord], None],
        servers: IServers,
        call_as_guest: GuestCall,
        clock: IReactorTime,
        token: str = "",
        gateways: Sequence[str] = (),
    ) -> None:
        self.record = record
        self.users: Users = OutdatedUsers()
        self.problem = "the host has just started"
        self._save = save
        self._servers = servers
        self._call_as_guest = call_as_guest
        self._clock = clock
        self._token = token
        self._given_gateways = gateways
        self._running: dict[ServerID, ServerRow] = {}
        self._deleted: dict[ServerID, bool] = {}  # whether the deletion is complete
        self._gateway_rotation = 0
        self._reached_at = clock.seconds()
        self._warning_seconds = WARNING_SECONDS

    @property
    def controllers(self) -> tuple[str, ...]:
        """The endpoints of the controllers."""
        return tuple([endpoint for endpoint in self.peers_of(CONTROLLERS).values() if endpoint])

    @property
    def gateways(self) -> list[str]:
        """The endpoints of other hosts, starting with the ones that sign certificates."""
        known = dict.fromkeys([*self.record.assignment.gateways, *self._given_gateways])
        return [endpoint for endpoint in known if endpoint != self.record.row.address.endpoint()]

    @property
    def revoked(self) -> tuple[str, ...]:
        """The owners of the certificates that must be refused."""
        return self.record.assignment.revoked or ()

    def peers_of(self, gid: int) -> dict[int, str]:
        """Return a group's endpoints by node. The host's own row takes precedence for its own servers."""
        row = self.record.row
        own = {server.node: row.address.endpoint(server.slot) for server in row.needed_servers if server.gid == gid}
        return dict(sorted((self.record.assignment.peers.get(gid, {}) | own).items()))

    async def join(
        self, public_key: bytes = b"", names: tuple[str, ...] = (), before_retry: Callable[[], None] = lambda: None
    ) -> ReportAnswer:
        """Join the cluster through another host. Nothing is stored or started before the controllers have agreed.

        Args:
            before_retry: may raise an exception to end the attempts.
        Raises:
            StartRefused: the controllers have rejected this host.
        """
        while True:
            try:
                answer = await self.enroll(self._next_gateway(), public_key, names)
            except (BadRequest, NotAuthorized) as error:
                raise StartRefused(error.text) from None
            except KVError as error:
                await self._on_failed_report(error)
                before_retry()
            else:
                self._store(answer.assignment)
                return answer

    def run(
        self,
        network: INetwork,
        call_leader: LeaderCall,
        prepare: Callable[[], Awaitable[None]],
        contacts: Sequence[str] = (),
    ) -> Deferred[None]:
        """Run the servers that the host table assigns. Fires once the host is removed and has deleted its servers.

        Args:
            prepare: called after each report; gets the certificates that the servers need.
            contacts: endpoints of hosts or controllers that know the controllers' current addresses.
        Raises:
            StartRefused: another host has this one's id.
        """
        probes = TimingProbes(self._servers.time_sync, lambda: self.record.assignment.neighbours, network, self._clock)

        def end(result: Failure | None) -> Failure | None:
            probes.close()
            return result

        return ensureDeferred(self._follow_table(network, call_leader, prepare, contacts, probes)).addBoth(end)

    async def _follow_table(
        self,
        network: INetwork,
        call_leader: LeaderCall,
        prepare: Callable[[], Awaitable[None]],
        contacts: Sequence[str],
        probes: TimingProbes,
    ) -> None:
        self._follow_row()
        while self.record.row.state != "removed" or not all(self._deleted.values()):
            try:
                answer = await self._report(call_leader, probes.timings())
                self.users = answer.users or self.users
                self._store(answer.assignment)
            except BadRequest as error:
                raise StartRefused(error.text) from None
            except KVError as error:
                with suppress(OSError):
                    await self._ask_contacts(network, contacts)
                await self._on_failed_report(error)
            except OSError as error:  # the stored row's servers keep running
                await self._on_failed_report(Unavailable(f"its new row cannot be stored: {error}"))
            await prepare()
            self._follow_row()
            if self._is_busy():
                await deferLater(self._clock, BUSY_PAUSE_SECONDS)

    async def enroll(self, gateway: str, public_key: bytes = b"", names: tuple[str, ...] = ()) -> ReportAnswer:
        """Send a report through another host, without a certificate, and return the response. Raises a KVError."""
        report = self._make_report()
        # A request without a login must be small.
        report = replace(report, servers=tuple([replace(server, error="") for server in report.servers]))
        body = ENROLL_REQUESTS.encode(EnrollRequest(report, public_key, names))
        try:
            answer = ANSWERS.decode(await self._call_as_guest(gateway, HOST_ENROLL, body, ENROLL_SECONDS))
        except (NotSent, LostAnswer, Malformed) as error:
            raise Unavailable(f"the host at {gateway} does not answer: {error}") from None
        if not isinstance(answer, Done | ErrorOutcome):
            raise Unavailable(f"the host at {gateway} has no answer from the controllers yet")
        return from_answer(answer, ReportAnswer)

    # ── reports ────────────────────────────────────────────────────────────────────────────────────

    async def _report(self, call_leader: LeaderCall, timings: HostTimings) -> ReportAnswer:
        """Send a report to the controllers, and return the response.

        The report goes through another host if the controllers have moved or this host's certificate has expired.
        """
        users = -1 if isinstance(self.users, OutdatedUsers) else self.users.version
        report = replace(self._make_report(), users=users, waits=not self._is_busy(), revoked_count=len(self.revoked))
        failing = tuple([id for id, server in self._running.items() if self._servers.state(server).is_failing])
        timed = TimedReport(**asdict(report), timings=timings, program=PROGRAM, failing=failing)
        body = HOST_REPORTS.encode(replace(timed, usage=self._servers.usage()))
        try:
            answer = await call_leader(self.controllers, HOST_REPORT, body, REPORT_SECONDS)
        except KVError as error:
            if self.gateways:
                with suppress(Unavailable):
                    passed_on = await self.enroll(self._next_gateway())
                    await deferLater(self._clock, RETRY_SECONDS)
                    return passed_on
            raise Unavailable(error.text) from None
        return from_answer(answer, ReportAnswer)

    def _make_report(self) -> SupervisorReport:
        record, row, servers = self.record, self.record.row, []
        for server in row.servers:
            if not self._deleted.get(server.id):
                state = self._servers.state(server)
                servers.append(ServerReport(*server.id, server.slot, server.consensus, state.is_listening, state.error))
        facts = row.id, record.secret, row.address, row.zone, row.places, row.version, tuple(servers)
        return SupervisorReport(
            *facts, *self._servers.free_bytes(), record.assignment.cluster, self._token, record.initial_settings
        )

    def _next_gateway(self) -> str:
        self._gateway_rotation += 1
        return self.gateways[(self._gateway_rotation - 1) % len(self.gateways)]

    async def _on_failed_report(self, error: KVError) -> None:
        self.problem = error.text
        lasted = self._clock.seconds() - self._reached_at
        if lasted >= self._warning_seconds:
            self._warning_seconds = 10 * lasted
            self.log.warn(
                "This host cannot report to the controllers: {error}", event="report_failed", error=error.text
            )
        await deferLater(self._clock, RETRY_SECONDS)

    async def _ask_contacts(self, network: INetwork, contacts: Sequence[str]) -> None:
        """Ask contacts for the controllers' new addresses while the controller leader is unreachable.

        The controller of this host is asked too: the other controllers connect to it from their new addresses.
        """
        row, found = self.record.row, dict[int, str]()
        own = [row.address.endpoint(server.slot) for server in row.needed_servers if server.gid == CONTROLLERS]
        for contact in (*own, *contacts):
            with suppress(NotSent, LostAnswer, Malformed):
                known = IAM.decode(await network.call(contact, WHO, WHO_REQUEST.encode(Who()), ENROLL_SECONDS))
                if known.gid == CONTROLLERS and known.cluster == self.record.assignment.cluster:
                    found |= {node: endpoint for node, endpoint in known.voters if endpoint}
        if found:
            assignment = self.record.assignment
            peers = assignment.peers | {CONTROLLERS: assignment.peers.get(CONTROLLERS, {}) | found}
            self._replace_record(replace(self.record, assignment=replace(assignment, peers=peers)))

    def _store(self, assignment: Assignment) -> None:
        if assignment.revoked is None:
            assignment = replace(assignment, revoked=self.record.assignment.revoked)
        own = self.record.row
        row = replace(assignment.row, address=own.address, zone=own.zone, places=own.places)
        if row.version != own.version:
            # An adopted server is added to the table only by a report that follows the newest row.
            listed = {server.id for server in row.servers}
            row = replace(row, servers=(*row.servers, *[each for each in own.needed_servers if each.id not in listed]))
        self._replace_record(
            replace(self.record, assignment=replace(assignment, row=row), initial_settings=None, first_options={})
        )
        if self._warning_seconds != WARNING_SECONDS:
            self.log.info("This host reports to the controllers again", event="report_succeeded")
        self.problem, self._reached_at, self._warning_seconds = "", self._clock.seconds(), WARNING_SECONDS
        # With a token, a host whose row was dropped would join again by itself.
        self._token = ""

    def _replace_record(self, record: HostRecord) -> None:
        if record != self.record:
            self._save(record)
            self.record = record

    # ── servers ────────────────────────────────────────────────────────────────────────────────────

    def _follow_row(self) -> None:
        servers = {server.id: server for server in self.record.row.servers}
        for id in sorted(self._running.keys() - servers.keys()):
            server = self._running.pop(id)
            text = "The table of hosts does not give {server} to this host: it is stopped, and its directory is kept"
            self.log.warn(text, event="server_unassigned", server=server.name)
            self._servers.stop(server, delete=False)
        # The number of a server that was never added to its group can be assigned again.
        unneeded = {id for id, server in servers.items() if server.stage == "deletes"}
        self._deleted = {id: is_done for id, is_done in self._deleted.items() if id in unneeded or not is_done}
        for id, server in servers.items():
            if id in self._deleted:
                continue
            if server.stage == "deletes":
                self._running.pop(id, None)
                self._deleted[id] = False
                self._servers.stop(server, delete=True).addCallback(self._on_deleted, server)
            else:
                self._running[id] = server
                self._servers.run(server, self._addresses_for(server))

    def _addresses_for(self, server: ServerRow) -> ServerAddresses:
        peers = self.peers_of(server.gid)
        own = peers[server.node]
        # After addresses change, an outdated entry can have the same endpoint as a current one.
        others = {} if server.stage == "founds" else {at: node for node, at in peers.items() if at not in ("", own)}
        return ServerAddresses({server.node: own} | {node: at for at, node in others.items()}, self.controllers)

    def _on_deleted(self, _: None, server: ServerRow) -> None:
        self._deleted[server.id] = True
        self.log.info("{server} is no longer needed, and was removed", event="server_deleted", server=server.name)

    def _is_busy(self) -> bool:
        return not all(self._deleted.values()) or any(
            self._servers.state(server).is_starting for server in self._running.values()
        )
