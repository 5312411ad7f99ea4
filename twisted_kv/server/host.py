"""The service ``kv-host``: runs the controller and the members of groups that the cluster places on this machine.

The host has no replica of its own. Its port forwards requests to the controllers, and its console, etcd and Redis
listeners are clients of the cluster. They therefore stay at one address while servers come and go.
"""

import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, ClassVar

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.errors import StartRefused
from twisted_kv.operations.hosts.gateway import HostGateway
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.host_options import host_settings
from twisted_kv.operations.hosts.host_start import HostStart
from twisted_kv.operations.hosts.processes import STOP_SECONDS, ChildProcesses
from twisted_kv.operations.hosts.supervisor import HostRecord, ServerAddresses, Supervisor
from twisted_kv.operations.hosts.tokens import JOIN_VARIABLE
from twisted_kv.server.common_setup import CommonSetup, make_service
from twisted_kv.server.factory import Failed, fresh_random
from twisted_kv.server.options import ServiceOptions, flags_of, parameters_of
from twisted_kv.server.process.reactor_lag import ReactorLag
from twisted_kv.server.server import ListeningServer, ServerParts, close_in_order
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.server.twistd_service import ServerService, ignore_stray_signals
from twisted_kv.server.web_setup import make_web_server
from twisted_kv.settings.credentials import Credentials, load_security
from twisted_kv.settings.process_list import hide_argument
from twisted_kv.settings.server_settings import Kind, Settings
from twisted_kv.state_machine.hosts import ServerRow
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.transport.network import PBNetwork
lazy from twisted_kv.operations.hosts.certificates import HostCertificates, TemporaryCertificate

PASSED_ON = (
    "log-bytes-max",
    "compare-seconds",
    "history-seconds",
    "history-bytes",
    "connections-max",
    "round-trip-ms",
    "requests-per-second",
)
"""The host options that are passed on to its servers."""


class Options(ServiceOptions):
    """Command line of ``twistd kv-host``."""

    kind: ClassVar[Kind] = "host"
    synopsis = "--data DIR [--address ADDRESS] [options]"
    examples = (
        "twistd -n kv-host --data /var/lib/kv --address 10.0.0.1      # then: twisted-kv --data /var/lib/kv host init",
        "TWISTED_KV_JOIN=TOKEN twistd -n kv-host --data /var/lib/kv --address 10.0.0.2",
    )
    optParameters = parameters_of("host")
    optFlags = flags_of("host")

    def _read(self, given: dict[str, Any], config: dict[str, Any], file: str) -> Settings:
        hide_argument(given.get("join", ""))
        token = os.environ.pop(JOIN_VARIABLE, "")  # the host's children do not need it
        if token and not {"join", "join-file"} & {*given, *config}:
            given = {**given, "join": token}
        return host_settings(given, config, file)


def makeService(options: Options) -> ServerService:
    """Return the service for twistd."""
    return make_service(options, HostServer)


class HostServer:
    """A running host. It counts as started even while it is still waiting to found or join a cluster."""

    log = Logger(__name__)

    def __init__(self, settings: Settings, reactor: Any, failed: Failed) -> None:
        self._settings = settings
        self._reactor = reactor
        self._failed = failed
        self._directory = HostDirectory(settings.data)
        self._start = HostStart(settings, self._directory, reactor)
        self._children = ChildProcesses(
            self._directory, self._options_of, reactor, settings.memory_max, bool(settings.etcd or settings.redis)
        )
        self._certificates: HostCertificates | None = None
        self._supervisor: Supervisor | None = None
        self._server: ListeningServer | None = None
        self._running: Deferred[None] = succeed(None)
        self._is_stopping = False

    def start(self) -> Deferred[None]:
        """Open the directory, and continue starting in the background. Raises StartRefused."""
        ignore_stray_signals()
        self._directory.open()
        self._running = ensureDeferred(self._run()).addErrback(self._on_failed)
        return succeed(None)

    def describe(self) -> str:
        """Return the state of the host in a few words."""
        if self._supervisor is None or self._server is None:
            return "was removed from its cluster" if self._start.is_removed else "waits to found or join a cluster"
        servers = ", ".join([server.name for server in self._supervisor.record.row.needed_servers]) or "no server"
        return f"runs {servers}{self._supervisor.problem and '; cannot report to the controllers'}"

    def stop(self) -> Deferred[None]:
        """Fires when the servers have stopped, and everything is closed."""
        self._is_stopping = True
        self._running.cancel()
        server, kill_at = self._server, self._reactor.seconds() + STOP_SECONDS

        def close() -> Deferred[None]:
            """Stop the servers and the listeners concurrently, in the time that remains after the drain."""
            stopping = succeed(None) if server is None else server.stop()
            seconds = max(0.0, kill_at - self._reactor.seconds())
            return close_in_order(lambda: self._children.close(seconds), lambda: stopping)

        steps = [close] if server is None else [server.drain, close]
        return close_in_order(*steps).addCallback(lambda _: self._directory.close())

    def _on_failed(self, failure: Failure) -> None:
        if not self._is_stopping:
            self._failed(failure)

    async def _run(self) -> None:
        self._settings = await self._start.resolve_address()
        async with self._answering_health_checks():
            supervisor = await self._become_member()
        certificates = self._certificates
        setup = CommonSetup(self._own_settings(supervisor.record), self._reactor, self._failed)
        call_leader = LeaderPool(self._reactor, fresh_random(), setup.network)
        self._server = server = setup.server(lambda _: self._make_parts(setup, supervisor, call_leader))
        server.revoke(supervisor.revoked)
        await server.start()
        address = supervisor.record.row.address
        self.log.info("Clients use {endpoint}", event="host_listening", endpoint=address.endpoint())
        await deferToThreadPool(self._reactor, self._reactor.getThreadPool(), self._directory.empty_trash)

        async def prepare() -> None:
            if self._is_stopping:  # some calls turn a cancellation into an ordinary failure
                raise CancelledError
            server.revoke(supervisor.revoked)
            if certificates is not None:
                await certificates.renew(supervisor)

        await supervisor.run(setup.network, call_leader, prepare, self._start.contacts(address))
        for delete in (self._directory.delete_kept, self._directory.empty_trash):
            await deferToThreadPool(self._reactor, self._reactor.getThreadPool(), delete)
        if certificates is not None:
            certificates.delete()
        text = "This host was removed from its cluster, and has deleted its data. The machine may be switched off"
        if kept := self._directory.kept_paths():
            text = "This host was removed from its cluster. It has kept {paths}, which may have writes that were lost"
        self.log.info(text, event="host_removed", paths=", ".join(map(str, kept)))
        self._reactor.stop()

    async def _become_member(self) -> Supervisor:
        while True:
            try:
                record, token = await self._start.find_record()
                self._certificates = self._start.certificates_of(record)
                secret, gateways = (token.secret, token.gateways) if token else ("", ())
                self._supervisor = Supervisor(
                    record, self._start.save, self._children, self._call_as_guest, self._reactor, secret, gateways
                )
                await self._start.complete(self._supervisor)
                return self._supervisor
            except StartRefused as refusal:
                self._start.give_up_token(refusal)

    @asynccontextmanager
    async def _answering_health_checks(self) -> AsyncIterator[None]:
        """Serve ``--web`` while the host waits for a cluster. Health checks report it as alive, but not ready."""
        if self._settings.web is None:
            yield
            return
        security = None
        if self._start.will_use_tls():
            security = TemporaryCertificate()
        web = make_web_server(self._settings.web, self._reactor, security)
        try:
            await web.listen()
            yield
        finally:
            await web.close()

    def _own_settings(self, record: HostRecord) -> Settings:
        settings = replace(
            self._settings, listen=self._start.listen_endpoint(record.row.address), host_id=record.row.id
        )
        if self._certificates is None:
            return settings
        authority, certificate, key = self._certificates.files("host")
        return replace(settings, tls_ca=authority, tls_cert=certificate, tls_key=key)

    def _make_parts(self, setup: CommonSetup, supervisor: Supervisor, call_leader: LeaderPool) -> ServerParts:
        reactor, network, certificates = self._reactor, setup.network, self._certificates

        def cluster() -> str:
            return supervisor.record.assignment.cluster

        def status() -> dict[str, Any]:
            """Return the host's status.

            ``peers`` lists the controllers, which commands query next. ``leader`` is 1 while the host can reach them.
            """
            facts = {"role": supervisor.record.row.state, "leader": int(not supervisor.problem), "cluster": cluster()}
            servers = self._children.problems(supervisor.record.row)
            return {"kind": "host", "peers": supervisor.peers_of(CONTROLLERS), "server_problems": servers, **facts}

        def plain(caller: str) -> dict[str, Any]:
            return {**admins.names(caller), **clerks.names(caller), "status": status}

        clients = ServerClients(reactor, network, lambda: supervisor.controllers, cluster)
        admins, clerks = clients.controller_functions(), clients.key_functions()
        lag = ReactorLag(reactor)
        setup.connect(clients, supervisor.record.row.address.endpoint())
        if setup.web is not None:
            setup.web.set_host(lag, supervisor, self._children, clients)
        sign = (lambda answer, *_: answer) if certificates is None else certificates.sign_for
        gateway = HostGateway(supervisor, network, call_leader, sign)
        return ServerParts((), (admins, clerks, lag), plain, lambda: supervisor.users, gateway.handlers)

    def _call_as_guest(self, endpoint: str, verb: str, body: bytes, timeout: float) -> Deferred[bytes]:
        """Make one call without logging in.

        It uses a new connection, since servers close connections that never log in.
        """
        credentials = None if self._certificates is None else Credentials(self._certificates.files("host")[0])
        network = PBNetwork(self._reactor, security=load_security(credentials))
        if network.security is not None and self._supervisor is not None:
            network.security.revoke(self._supervisor.revoked)
        calling = network.call(endpoint, verb, body, timeout)
        return calling.addBoth(lambda result: network.close().addCallback(lambda _: result))

    def _options_of(self, server: ServerRow, addresses: ServerAddresses) -> Mapping[str, Any] | None:
        assert self._supervisor is not None
        record, certificates = self._supervisor.record, self._certificates
        if certificates is not None and not certificates.has(server.name):
            return None
        options: dict[str, Any] = {
            "data": str(self._directory.path / server.name),
            "listen": self._start.listen_endpoint(record.row.address, server.slot),
            "node": server.node,
            "consensus": server.consensus,
            "peer": [f"{node}={at}" for node, at in addresses.peers.items()],
            "join": server.stage != "founds",
            "insecure": certificates is None,
            "revoked": self._supervisor.revoked,
        }
        options |= {"gid": server.gid, "controller": [*addresses.controllers]} if server.gid else record.first_options
        options |= {name: getattr(self._settings, name.replace("-", "_")) for name in PASSED_ON}
        if server.gid:
            options["memory-max"] = self._children.memory_share(server, record.row, record.assignment.pools_memory)
        if certificates is not None:
            options |= dict(
                zip(("tls-ca", "tls-cert", "tls-key"), map(str, certificates.files(server.name)), strict=True)
            )
        return options
