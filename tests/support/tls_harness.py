"""A cluster of processes with TLS, its users, and raw connections that bypass the client library."""

import shutil
import socket
import ssl
from contextlib import asynccontextmanager, closing, suppress
from datetime import timedelta
from pathlib import Path

from twisted.internet.defer import ensureDeferred
from twisted.spread import banana

from tests.support.local_groups import LocalGroups
from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, Writer
from twisted_kv import Clerk, ControllerClerk, Credentials, NotAuthorized
from twisted_kv.interfaces import CallNotAuthorized, NotSent
from twisted_kv.operations.admin import certs
from twisted_kv.operations.admin.certs import HOSTS, Authority
from twisted_kv.settings.credentials import load_security, make_login
from twisted_kv.transport import scram
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.tls import Identity

LABEL = "prod"
GID = 100
CANARY = "canary-5f1e"
"""Part of every secret and value; must not appear in any log."""
SECRET = f"{CANARY}-secret"
GREETING = banana.encode(b"pb") + banana.encode([b"version", 6])

HIGHER_LOG_LIMIT = """
from twisted_kv.transport.rate_limited_log import RateLimitedLogger
RateLimitedLogger.__init__.__defaults__ = (LOG_BURST, 0.5)
"""
"""Code for ``use_sitecustomize``: a higher log rate limit, because all tests share one cluster."""
LOG_BURST = 100


class TlsCluster(LocalGroups):
    """A LocalGroups whose servers use TLS."""

    def __init__(self, reactor, directory, folder):
        super().__init__(reactor, directory)
        self._folder = folder

    def spawn(self, child):
        if child.endpoint.startswith("tcp:"):
            child.endpoint = child.endpoint.replace("tcp:", "tls:")
            files = {"--tls-ca": "ca.pem", "--tls-cert": f"{child.name}.pem", "--tls-key": f"{child.name}.key"}
            child.arguments = [word.replace("=tcp:", "=tls:") for word in child.arguments]
            child.arguments += [word for option, file in files.items() for word in (option, str(self._folder / file))]
        super().spawn(child)


class TlsHarness(ProcessHarness):
    """One controller, one group, and three users: alice (administrator), web (certificate), bob (password)."""

    def __init__(self, path, members=3):
        from twisted.internet import reactor

        self.reactor = reactor
        self.path = path
        self.folder = path / "certs"
        authority = Authority(self.folder, LABEL, 1)
        for text in ("controller/1", "group/100/1", "group/100/2", "group/100/3", "admin/alice", "client/web"):
            kind, _, name = text.partition("/")
            authority.issue(Identity(LABEL, kind, name), HOSTS)
        self.cluster = TlsCluster(reactor, path, self.folder)
        self.cluster.start_controllers(1)
        self.cluster.start_group(GID, members)
        self._marks = {}

    async def start(self):
        """Join the group, and create the users."""
        async with self.administrator() as admin:
            await admin.join({GID: self.cluster.endpoints(GID)}, timeout=TIMEOUT_SECONDS)
            await admin.set_user("web", reads=["web/"], writes=["web/"])
            await self.configure_bob(admin)
        async with self.clerk_with(self.by_certificate("admin-alice")) as clerk:
            await clerk.put("secret/key", f"{CANARY}-value", timeout=TIMEOUT_SECONDS)
        async with self.clerk_with(self.bob) as clerk:
            await self.wait_until(self.is_authorized, clerk.get, "shared/key")

    async def close(self):
        await self.cluster.stop()

    async def is_authorized(self, call, *arguments):
        """Return whether a call is permitted; servers learn of new users one after the other."""
        try:
            await call(*arguments)
        except NotAuthorized, CallNotAuthorized:
            return False
        return True

    async def configure_bob(self, admin, reads=("shared/", "bob/"), writes=("bob/", "drop/")):
        verifier = scram.make_verifier(SECRET, b"0123456789abcdef")
        await admin.set_user("bob", reads=reads, writes=writes, verifier=verifier)

    # ── credentials ────────────────────────────────────────────────────────────────────────────────

    def by_certificate(self, name, folder=None):
        """Return credentials with a certificate."""
        files = (folder or self.folder) / f"{name}.pem", (folder or self.folder) / f"{name}.key"
        return Credentials(self.folder / "ca.pem", *files)

    def by_password(self, user, secret):
        """Return credentials with a password."""
        return Credentials(self.folder / "ca.pem", user=user, secret=secret)

    @property
    def bob(self):
        return self.by_password("bob", SECRET)

    @property
    def anonymous(self):
        return Credentials(self.folder / "ca.pem")

    def make_certificate(self, identity, hosts=HOSTS, same_authority=True, age_days=0):
        """Return a directory with a certificate that was not issued for this cluster.

        Args:
            identity: the name in it.
            same_authority: use this cluster's authority instead of another one.
            age_days: let it expire.
        """
        folder = self.path / f"forged-{len(list(self.path.glob('forged-*')))}"
        folder.mkdir()
        if same_authority:
            for file in ("ca.pem", "ca.key"):
                shutil.copy(self.folder / file, folder / file)
        original_skew = certs._CLOCK_SKEW
        try:
            authority = Authority(folder, LABEL if same_authority else "elsewhere", 1)
            certs._CLOCK_SKEW = timedelta(days=age_days) or original_skew
            authority._days = 1 - age_days
            authority.issue(identity, hosts)
        finally:
            certs._CLOCK_SKEW = original_skew
        return folder

    # ── clients ────────────────────────────────────────────────────────────────────────────────────

    @asynccontextmanager
    async def clerk_with(self, credentials, endpoints=None):
        """A Clerk, closed afterwards."""
        clerk = Clerk(endpoints or self.cluster.controller_endpoints, self.reactor, credentials=credentials)
        try:
            yield clerk
        finally:
            await clerk.close()

    @asynccontextmanager
    async def administrator(self, credentials=None):
        """A ControllerClerk, closed afterwards."""
        credentials = credentials or self.by_certificate("admin-alice")
        admin = ControllerClerk(self.cluster.controller_endpoints, self.reactor, credentials=credentials)
        try:
            yield admin
        finally:
            await admin.close()

    @asynccontextmanager
    async def network_with(self, credentials):
        """A network for any calls; it does not check the identity of the server."""
        security = load_security(credentials)
        security.problem_with = lambda transport: ""
        network = PBNetwork(self.reactor, security=security, login=make_login(credentials))
        try:
            yield network
        finally:
            await network.close()

    @asynccontextmanager
    async def other_clients_served(self):
        """Check that another client can write during the block and afterwards, and that no write is lost."""
        async with self.clerk_with(self.by_certificate("client-web")) as clerk:
            writer = Writer(clerk, f"web/{self.reactor.seconds()}")
            running = ensureDeferred(writer.run())

            async def has_written(enough):
                return len(writer.acknowledged) >= enough

            await self.wait_until(has_written, 1)
            try:
                yield writer
                await self.wait_until(has_written, len(writer.acknowledged) + 3)
            finally:
                writer.stopped = True
                await running
            await writer.check()

    async def try_status(self, child):
        """Return the status for administrators; None if the server does not listen."""
        async with self.network_with(self.by_certificate("admin-alice")) as network:
            with suppress(NotSent):
                return await network.ask(child.endpoint, "status", timeout=TIMEOUT_SECONDS)
        return None

    def memory(self, child):
        """Return the highest resident memory of a server in bytes."""
        status = Path(f"/proc/{child.transport.pid}/status").read_text()
        [line] = [line for line in status.splitlines() if line.startswith("VmHWM:")]
        return int(line.split()[1]) * 1024

    # ── logs ───────────────────────────────────────────────────────────────────────────────────────

    def mark_logs(self):
        """Let ``new_log`` return only what is logged from now on."""
        self._marks = {child: len(self.read_log(child)) for child in self.all_servers()}

    def new_log(self, child):
        return self.read_log(child)[self._marks.get(child, 0) :]

    def secrets(self):
        """Yield texts that must not be logged: secrets, values, and lines of private keys."""
        yield CANARY
        for file in self.path.glob("*/*.key"):
            yield from file.read_text().splitlines()[1:-1]


# ── raw connections, used in threads ───────────────────────────────────────────────────────────────


def address_of(child):
    return "127.0.0.1", int(child.endpoint.rpartition(":")[2])


def connect_tls(child, context):
    """Return a TLS connection to a server."""
    connection = socket.create_connection(address_of(child), timeout=TIMEOUT_SECONDS)
    try:
        return context.wrap_socket(connection, server_hostname="127.0.0.1")
    except BaseException:
        connection.close()
        raise


def tls_context(folder: Path, certificate: str | None = None):
    """Return a context that trusts the cluster's authority, optionally with a client certificate."""
    context = ssl.create_default_context(cafile=folder / "ca.pem")
    if certificate is not None:
        context.load_cert_chain(folder / f"{certificate}.pem", folder / f"{certificate}.key")
    return context


def call(number, name, *jelly):
    """Return the bytes of one call, as a plain script sends it."""
    return banana.encode([b"message", number, b"root", name, 1, [b"tuple", *jelly], [b"dictionary"]])


def text(value):
    """Return text in the form in which a plain script sends it."""
    return [b"unicode", value.encode()]


def read_all(connection):
    """Return everything received until the connection is closed."""
    received = b""
    with closing(connection), suppress(OSError):
        while data := connection.recv(65536):
            received += data
    return received
