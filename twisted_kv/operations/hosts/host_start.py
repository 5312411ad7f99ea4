"""How a host gets its record at startup: from disk, by founding a cluster on request, or by joining with a token.

A host with an empty directory never founds a cluster by itself, since that may be a lost disk or a mistyped path. All
checks precede the first change, so a refused start leaves the directory unchanged.
"""

import ipaddress
import os
import secrets
import socket
from contextlib import suppress
from dataclasses import replace as replace_settings
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.endpoints import quoteStringArgument
from twisted.internet.error import CannotListenError
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from twisted_kv.common.constants import HOST_PORT_DEFAULT, PLACES_MAX
from twisted_kv.errors import StartRefused, Unavailable
from twisted_kv.operations.hosts.host_directory import FoundReplica, HostDirectory, InitRequest
from twisted_kv.operations.hosts.machine import count_cores, has_only_ipv6
from twisted_kv.operations.hosts.messages import NAMES_CHARACTERS_MAX, Assignment
from twisted_kv.operations.hosts.supervisor import HostRecord, Supervisor
from twisted_kv.operations.hosts.tokens import CHARACTERS_MAX, JoinToken, parse_token
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.hosts import HostAddress, HostRow
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.storage.path_checks import exists
from twisted_kv.storage.text_files import read_text
from twisted_kv.transport.endpoints import TLS_MISSING, check_endpoint, loopback_only, server_endpoint
lazy from twisted_kv.operations.hosts.certificates import HostCertificates, fetch_authority

POLL_SECONDS: Final = 0.2
RETRY_SECONDS: Final = 1.0
LOOKUP_SECONDS: Final = 30.0
"""A new container's name may not resolve until after it has started."""
LISTENERS: Final = ("web", "etcd", "redis")
LOOPBACK: Final = "127.0.0.1"

_log: Final = Logger(__name__)


class HostStart:
    """The start of one host. Methods raise StartRefused.

    Attributes:
        is_removed: whether the host has been removed from its cluster. If so, the start waits forever.
    """

    def __init__(self, settings: Settings, directory: HostDirectory, reactor: Any) -> None:
        self._settings = settings
        self._directory = directory
        self._reactor = reactor
        self._found: list[FoundReplica] = []
        self._certificates: HostCertificates | None = None
        self.is_removed = False
        self._joins = False
        self._is_ipv6 = False
        self._file_text = ""  # the last content read from --join-file
        self._refused_text = ""

    async def resolve_address(self) -> Settings:
        """Resolve the host's name. Return the settings, with listeners bound to the matching address family."""
        settings, stored = self._settings, self._directory.load()
        name = settings.address or (stored.row.address.host if stored else LOOPBACK)
        deadline, reactor = self._reactor.seconds() + LOOKUP_SECONDS, self._reactor
        while not _interface(name):
            try:
                self._is_ipv6 = await deferToThreadPool(reactor, reactor.getThreadPool(), has_only_ipv6, name)
                break
            except OSError as error:
                if reactor.seconds() >= deadline:
                    text = "--address {name} cannot be resolved ({error}), so the host listens on IPv4"
                    _log.warn(text, event="address_unknown", name=name, error=error.strerror)
                    break
                await deferLater(reactor, RETRY_SECONDS)
        bound: Any = {option: self._bind(at) for option in LISTENERS if (at := getattr(settings, option))}
        return replace_settings(settings, **bound)

    def listen_endpoint(self, address: HostAddress, slot: int = 0) -> str:
        """Return the server endpoint of a slot. A host that is known by a name listens on all interfaces."""
        interface = _interface(address.host)
        return self._bind(f"tcp:{address.port + slot}" + (interface and f":interface={quoteStringArgument(interface)}"))

    def _bind(self, endpoint: str) -> str:
        """Bind an endpoint without an interface to ``::`` on an IPv6-only host, since Twisted defaults to IPv4."""
        is_open = endpoint.removeprefix("tcp:").isdecimal()
        return f"{endpoint}:interface={quoteStringArgument('::')}" if self._is_ipv6 and is_open else endpoint

    def give_up_token(self, refusal: StartRefused) -> None:
        """Discard a rejected token, so that ``find_record`` waits until ``--join-file`` changes.

        Raises ``refusal`` if waiting for a new token would not help.
        """
        if not self._file_text or self._file_text == self._refused_text or self._directory.load() is not None:
            raise refusal
        self._ignore_file(refusal.text)
        self._certificates, self._joins = None, False

    async def find_record(self) -> tuple[HostRecord, JoinToken | None]:
        """Return the record, and the token if one is given. A new host waits until it has a token or a request."""
        stored, path = self._directory.load(), self._directory.path
        if stored and stored.row.state == "removed" and not any(exists(path / s.name) for s in stored.row.servers):
            # If the process exited, Docker, Kubernetes or systemd would keep restarting it.
            self.is_removed = True
            text = (
                "This host was removed from its cluster, and does nothing until it is stopped. To add it again, stop "
                "it, empty {path}, and start it with --join"
            )
            _log.warn(text, event="host_idle", path=str(path))
            await Deferred()
        token = self._read_token(stored)
        self._found = self._directory.find_replicas(stored.row.servers if stored else ())
        if stored is not None:
            return self._resume(stored, token), token
        uses_tls = self._may_use_tls() and not (token and not token.fingerprint)
        self._check(self._new_record(uses_tls))
        if uses_tls:
            self._open_certificates().check_unused()
        await self._check_further_ports()
        if token is None:
            text = (
                "This host belongs to no cluster. Found one with `twisted-kv --data {path} host init`, or start the "
                "host with --join and a token of an existing one"
            )
            if (file := self._settings.join_file) is not None and not self._file_text:
                text = "--join-file {file} is missing or empty, so the host waits for a token there. " + text
            _log.info(text, event="host_waits", path=str(self._directory.path), file=file and str(file))
        while token is None and (request := self._directory.take_init_request()) is None:
            await deferLater(self._reactor, POLL_SECONDS)
            token = self._read_token()
        # Directories may have been moved here meanwhile.
        self._found = self._directory.find_replicas()
        if token is not None:
            return await self._prepare_join(token), token
        assert request is not None
        return self._found_cluster(request), None

    async def complete(self, supervisor: Supervisor) -> None:
        """Join the cluster if the host is new, and wait for the certificate of the host itself."""
        certificates = self._certificates
        if self._joins:
            try:
                key = b"" if certificates is None else certificates.public_key()
                answer = await supervisor.join(key, self._settings.certificate_names, self._check_file_unchanged)
            except StartRefused:
                if certificates is not None:
                    certificates.delete()
                raise
            if certificates is not None:
                certificates.accept(answer)
            _log.info("This host has joined cluster {cluster}", event="host_joined", cluster=answer.assignment.cluster)
        while certificates is not None and not certificates.has("host"):
            await certificates.renew(supervisor)
            await deferLater(self._reactor, POLL_SECONDS)

    def save(self, record: HostRecord) -> None:
        """Store a record. Adopted directories are renamed first, so that they are found again after a crash."""
        self._directory.take_over(self._found, record.row)
        self._found = []
        self._directory.save(record)

    def certificates_of(self, record: HostRecord) -> HostCertificates | None:
        """Return the host's certificates, or None if its cluster has no TLS."""
        if record.row.address.scheme == "tls" and self._certificates is None:
            self._certificates = self._open_certificates()
        return self._certificates

    def _open_certificates(self) -> HostCertificates:
        if not _has_tls():
            raise StartRefused(f"this cluster uses TLS. {TLS_MISSING}")
        return HostCertificates(self._directory.tls, names=self._settings.certificate_names)

    def will_use_tls(self) -> bool:
        """Return whether the cluster of this host has TLS, as far as that is known before the host has joined."""
        stored = self._directory.load()
        return self._may_use_tls() if stored is None else stored.row.address.scheme == "tls" and _has_tls()

    def contacts(self, own: HostAddress) -> list[str]:
        """Return the endpoint of ``--contact``, if it is given."""
        contact = self._settings.contact
        return [] if contact is None else [HostAddress(own.scheme, contact[0], contact[1] or own.port).endpoint()]

    # ── the three ways ─────────────────────────────────────────────────────────────────────────────

    def _resume(self, stored: HostRecord, token: JoinToken | None) -> HostRecord:
        cluster, path = stored.assignment.cluster, self._directory.path
        if token is not None and not token.is_for(cluster):
            raise StartRefused(
                f"{path} belongs to cluster {cluster or '(still being founded)'}, but the token is for another cluster "
                f"({token.cluster}…): leave out --join, or name an empty directory with --data"
            )
        if self._settings.insecure and stored.row.address.scheme == "tls":
            raise StartRefused("the cluster of this host uses TLS, which cannot be turned off: leave out --insecure")
        record = self._with_found(self._with_options(stored), cluster)
        certificates = self.certificates_of(record)
        self._check(record, stored)
        if record.options:
            options = " ".join([f"--{name} {raw}" for name, raw in record.options.items()])
            text = "This host keeps these options until one is given anew, or with the value none: {options}"
            _log.info(text, event="options_kept", options=options)
        if record != stored:
            self.save(record)
        if certificates is not None:
            certificates.sign_own(record.row)
        return record

    def _found_cluster(self, request: InitRequest) -> HostRecord:
        record = self._with_found(self._new_record(self._may_use_tls()), self._found[0].cluster if self._found else "")
        if not self._found:
            row = record.row.with_server(CONTROLLERS, 1, request.settings.consensus, founds=True)
            record = replace(record.with_row(servers=row.servers), first_options=request.options)
        elif all(replica.gid != CONTROLLERS for replica in self._found):
            raise StartRefused(
                f"{self._directory.path} contains servers of a cluster, but no controller: run host init on a machine "
                "with a controller, and start this host with --join"
            )
        elif request.options:
            raise StartRefused(
                f"{self._directory.path} contains servers of a cluster, whose --{min(request.options)} cannot be "
                "changed: start the host again, and run host init without that option"
            )
        # Adopted servers belong to an existing cluster, and --servers asks for a certain number of members.
        is_auto = not (request.settings.groups or self._found) and self._settings.servers is None
        settings = replace(request.settings, groups="auto") if is_auto else request.settings
        record = replace(record, initial_settings=settings)
        if (certificates := self.certificates_of(record)) is not None:
            certificates.found(record.row, request.label, Path(request.authority) if request.authority else None)
        self.save(record)
        return record

    async def _prepare_join(self, token: JoinToken) -> HostRecord:
        if token.fingerprint and self._settings.insecure:
            raise StartRefused("the cluster of this token uses TLS: leave out --insecure")
        record = self._new_record(bool(token.fingerprint))
        for replica in self._found:
            if not token.is_for(replica.cluster):
                raise StartRefused(
                    f"{replica.path} belongs to cluster {replica.cluster}, but the token is for another cluster "
                    f"({token.cluster}…): move that directory away, or use a token of its cluster"
                )
        record = self._with_found(record, self._found[0].cluster if self._found else "")
        certificates = self.certificates_of(record)
        self._check(record)
        host = record.row.address.host
        if {*token.gateways} == {record.row.address.endpoint()}:
            raise StartRefused(
                "the token names no other host than this one: make a new one with twisted-kv host token on another host"
            )
        if _is_loopback(host) and not all(_is_loopback(at.rpartition(":")[0][4:].strip("[]")) for at in token.gateways):
            raise StartRefused(f"the other hosts cannot reach this one at {host}: give its address with --address")
        if certificates is not None:
            certificates.trust(await self._fetch_authority(token))
        self._joins = True
        return record

    async def _fetch_authority(self, token: JoinToken) -> bytes:
        has_warned = False
        while True:
            refusals = []
            for gateway in token.gateways:
                try:
                    return await fetch_authority(self._reactor, gateway, token.fingerprint)
                except (Unavailable, StartRefused) as error:
                    refusals.append(error)
            if wrong := next((error for error in refusals if isinstance(error, StartRefused)), None):
                raise wrong
            if not has_warned:
                has_warned = True
                _log.warn(
                    "This host cannot join yet, and keeps trying: {error}. If the hosts that the token names are dead "
                    "or removed, make a new token with twisted-kv host token",
                    event="join_waits",
                    error=refusals[0].text.rstrip("."),
                )
            await deferLater(self._reactor, RETRY_SECONDS)
            self._check_file_unchanged()

    # ── the record ─────────────────────────────────────────────────────────────────────────────────

    def _may_use_tls(self) -> bool:
        return _has_tls() and not self._settings.insecure

    def _new_record(self, uses_tls: bool) -> HostRecord:
        found = sum(replica.gid != CONTROLLERS for replica in self._found)
        places = min(PLACES_MAX, max(1, count_cores() - 1, found))
        address = HostAddress("tls" if uses_tls else "tcp", LOOPBACK, HOST_PORT_DEFAULT)
        row = HostRow(secrets.token_hex(8), "", address, places=places)
        return self._with_options(HostRecord(secrets.token_urlsafe(24), Assignment("", row)))

    def _with_options(self, record: HostRecord) -> HostRecord:
        """Return the record, updated with the given options. Other options keep their values from the last start."""
        settings, row = self._settings, record.row
        address = HostAddress(
            row.address.scheme, settings.address or row.address.host, settings.port or row.address.port
        )
        places = row.places if settings.servers is None else settings.servers
        record = replace(record, options=dict(settings.stored_options))
        return record.with_row(address=address, zone=settings.zone or row.zone, places=places)

    def _with_found(self, record: HostRecord, cluster: str) -> HostRecord:
        row = record.row
        for replica in self._found:
            if replica.cluster != cluster:
                raise StartRefused(
                    f"{replica.path} belongs to cluster {replica.cluster}, and the other servers of this host to "
                    f"{cluster}: move that directory away"
                )
            row = row.with_server(replica.gid, replica.node, replica.consensus)
        return replace(record, assignment=replace(record.assignment, cluster=cluster, row=row))

    def _read_token(self, member: HostRecord | None = None) -> JoinToken | None:
        """Return the join token, if any. A file may be mounted or corrected later, and a member needs no token."""
        if self._settings.join_token is not None:
            try:
                return parse_token(self._settings.join_token)
            except ValueError as error:
                if member is None:
                    raise StartRefused(f"--join: {error}") from None
                return None
        self._file_text, problem = self._read_file()
        if self._file_text in ("", self._refused_text):
            return None
        try:
            token = parse_token(self._file_text)
            if member is None or token.is_for(member.assignment.cluster):
                return token
            self._ignore_file("the token belongs to another cluster than this host")
        except ValueError as error:
            self._ignore_file(problem or str(error))
        return None

    def _read_file(self) -> tuple[str, str]:
        """Return (content of ``--join-file``, ""), or (error message, error message) if the file cannot be read."""
        file = self._settings.join_file
        try:
            with suppress(FileNotFoundError):
                return "" if file is None else read_text(str(file), 2 * CHARACTERS_MAX).strip(), ""
        except (OSError, ValueError) as error:
            reason = str(error.strerror if isinstance(error, OSError) else error)
            return reason, reason
        return "", ""

    def _ignore_file(self, reason: str) -> None:
        self._refused_text = self._file_text
        text = "--join-file {file} is ignored until it changes: {error}"
        _log.warn(text, event="token_ignored", file=str(self._settings.join_file), error=reason)

    def _check_file_unchanged(self) -> None:
        if self._read_file()[0] not in ("", self._file_text):
            raise StartRefused("no host of its former token has answered")

    async def _check_further_ports(self) -> None:
        """Check the etcd and Redis ports.

        They are opened only after joining, and a host must not join if it cannot run.
        """
        factory = Factory.forProtocol(Protocol)
        factory.noisy = False
        for name, endpoint in (("etcd", self._settings.etcd), ("redis", self._settings.redis)):
            if endpoint is not None:
                try:
                    port = await server_endpoint(self._reactor, endpoint).listen(factory)
                except (CannotListenError, ValueError) as error:
                    raise StartRefused(f"cannot listen on --{name} {endpoint}: {error}") from None
                await maybeDeferred(port.stopListening)

    def _check(self, record: HostRecord, before: HostRecord | None = None) -> None:
        """Check that the host may listen, and that its ports are free if its address differs from ``before``."""
        settings, address = self._settings, record.row.address
        is_new = before is None or address != before.row.address
        try:
            check_endpoint(address.endpoint())
        except ValueError as error:  # TLS allows fewer names than DNS, for example none with an underscore
            raise StartRefused(
                f"--address {address.host} cannot be used ({error}): give another name, or an IP address"
            ) from None
        if len(",".join([address.host, *settings.certificate_names])) > NAMES_CHARACTERS_MAX:
            raise StartRefused(f"--address and --certificate-names have more than {NAMES_CHARACTERS_MAX} characters")
        if address.scheme == "tcp":
            accepted = before.options if before else {}
            listeners = {name: at for name in LISTENERS if (at := getattr(settings, name)) != accepted.get(name)}
            exposed = [f"--{name} {at}" for name, at in listeners.items() if at is not None and not loopback_only(at)]
            exposed += [f"--address {address.host}"] if is_new and not _is_loopback(address.host) else []
            if exposed and not settings.insecure:
                advice = "this cluster has no TLS" if _has_tls() or before else TLS_MISSING
                raise StartRefused(
                    f"{exposed[0]} can be reached from other machines, and nothing would be encrypted or "
                    f"authenticated: {advice}; give --insecure if you accept that"
                )
            if settings.requests_per_second is not None:
                raise StartRefused("--requests-per-second needs authentication, and this cluster has no TLS")
        for port in range(address.port, address.port + record.row.places + 2) if is_new else ():
            try:
                socket.create_server((_interface(address.host), port), family=_family(address.host)).close()
            except (OSError, OverflowError) as error:
                reason = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else error
                raise StartRefused(
                    f"this host cannot listen on port {port} of {address.host} ({reason}). It needs an --address of "
                    f"this machine, and the ports {address.port} to {address.port + record.row.places + 1}, whose "
                    "first one is set by --port"
                ) from None


def _interface(host: str) -> str:
    try:
        return str(ipaddress.ip_address(LOOPBACK if host == "localhost" else host))
    except ValueError:
        return ""


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _is_loopback(host: str) -> bool:
    return (interface := _interface(host)) != "" and ipaddress.ip_address(interface).is_loopback


def _has_tls() -> bool:
    return all(find_spec(name) is not None for name in ("OpenSSL", "service_identity"))
