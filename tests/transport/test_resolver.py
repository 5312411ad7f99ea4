"""Resolution of host names in threads: a name that hangs does not delay others."""

import socket
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import Queue
from threading import Event, Lock
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import HostnameEndpoint
from twisted.internet.error import ConnectionRefusedError, DNSLookupError, NoRouteError
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactor, StringTransport
from twisted.internet.threads import deferToThread
from twisted.logger import globalLogPublisher
from twisted.python.failure import Failure

from tests.support.certificates import Certificates
from tests.transport.pb_testing import LoopbackServer, echo, reactor_test
from tests.transport.tls_server import TLSServer
from twisted_kv.errors import StartRefused
from twisted_kv.operations.hosts.certificates import fetch_authority
from twisted_kv.settings.credentials import Credentials, load_security
from twisted_kv.transport.endpoints import client_endpoint
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.resolver import FAILING_MAX, LATE_SECONDS, NAMES_MAX, THREADS_MAX, Resolver, shared_resolver

TIMEOUT_SECONDS = 60


class NameServer:
    """Replaces ``getaddrinfo``. Look-ups of the names in ``hanging`` hang until ``released`` is set."""

    def __init__(self) -> None:
        self.addresses: dict[str, list[str]] = {}
        self.hanging: set[str] = set()
        self.released = Event()
        self.lookups: list[str] = []
        self._lock = Lock()

    def getaddrinfo(self, name: str, port: object, *_: object, **__: object) -> list[Any]:
        with self._lock:
            self.lookups.append(name)
        if name in self.hanging:
            self.released.wait(TIMEOUT_SECONDS)
        if name not in self.addresses:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [
            (socket.AF_INET6, socket.SOCK_STREAM, 6, "", (address, 0, 0, 0))
            if ":" in address
            else (socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0))
            for address in self.addresses[name]
        ]


class ThreadedClock(Clock):
    """A clock with ``callFromThread``."""

    def __init__(self) -> None:
        super().__init__()
        self._calls: Queue[Callable[[], None]] = Queue()

    def callFromThread(self, call: Callable[..., None], *args: Any) -> None:
        self._calls.put(lambda: call(*args))

    def turn(self) -> None:
        """Run the next call from a thread."""
        self._calls.get(timeout=TIMEOUT_SECONDS)()

    def until(self, fired: Deferred[Any]) -> Any:
        """Run calls from threads until a Deferred has fired, and return its result."""
        while not fired.called:
            self.turn()
        return result_of(fired)


def result_of(fired: Deferred[Any]) -> Any:
    results: list[Any] = []
    fired.addBoth(results.append)
    return results[0] if results else None


def hosts(addresses: Any) -> list[str]:
    return [host for _, (host, *_) in addresses]


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.released.set()
    for thread in threading.enumerate():  # else it would use the next server
        if "looks up" in thread.name:
            thread.join(TIMEOUT_SECONDS)


def test_simultaneous_calls_share_one_look_up(server: NameServer) -> None:
    clock = ThreadedClock()
    resolver = Resolver(clock)
    server.addresses["a.test"] = ["10.0.0.1"]
    server.hanging.add("a.test")
    lookups = [resolver.addresses("a.test") for _ in range(5)]
    server.released.set()
    assert [hosts(clock.until(each)) for each in lookups] == [["10.0.0.1"]] * 5
    assert server.lookups == ["a.test"]


def test_a_changed_address_is_used_at_once(server: NameServer) -> None:
    """Addresses are not cached while look-ups succeed."""
    clock = ThreadedClock()
    resolver = Resolver(clock)
    for address in ("10.0.0.5", "10.0.0.6"):
        server.addresses["a.test"] = [address]
        assert hosts(clock.until(resolver.addresses("a.test"))) == [address]
    assert clock.getDelayedCalls() == []


def test_the_last_addresses_are_used_while_a_look_up_hangs(server: NameServer) -> None:
    clock = ThreadedClock()
    resolver = Resolver(clock)
    server.addresses["a.test"] = ["10.0.0.5"]
    clock.until(resolver.addresses("a.test"))
    server.hanging.add("a.test")
    server.addresses["a.test"] = ["10.0.0.6"]
    lookups = resolver.addresses("a.test")
    assert not lookups.called
    clock.advance(LATE_SECONDS)
    assert hosts(result_of(lookups)) == ["10.0.0.5"]
    assert hosts(result_of(resolver.addresses("a.test"))) == ["10.0.0.5"], "the second call does not wait"
    server.released.set()
    clock.turn()
    assert server.lookups == ["a.test", "a.test"]
    server.addresses.clear()
    assert hosts(clock.until(resolver.addresses("a.test"))) == ["10.0.0.6"]


def test_the_last_addresses_are_used_after_a_failed_look_up(server: NameServer) -> None:
    clock = ThreadedClock()
    resolver = Resolver(clock)
    events: list[Any] = []
    server.addresses["a.test"] = ["10.0.0.5"]
    clock.until(resolver.addresses("a.test"))
    server.addresses.clear()
    globalLogPublisher.addObserver(events.append)
    try:
        assert [hosts(clock.until(resolver.addresses("a.test"))) for _ in range(3)] == [["10.0.0.5"]] * 3
    finally:
        globalLogPublisher.removeObserver(events.append)
    [event] = [event for event in events if event.get("event") == "name_lookup_failed"]
    assert (event["name"], event["error"]) == ("a.test", "Temporary failure in name resolution")
    assert clock.until(resolver.addresses("never.test")) == ()


def test_failing_names_do_not_use_all_threads(server: NameServer) -> None:
    """Names that have failed use only some of the threads."""
    clock = ThreadedClock()
    resolver = Resolver(clock)
    gone = [f"gone{number}.test" for number in range(THREADS_MAX + 5)]
    for each in [resolver.addresses(name) for name in gone]:
        assert clock.until(each) == ()
    server.lookups.clear()
    server.hanging.update(gone)
    lookups = [resolver.addresses(name) for name in gone]
    server.addresses["a.test"] = ["10.0.0.1"]
    assert hosts(clock.until(resolver.addresses("a.test"))) == ["10.0.0.1"]
    assert len(server.lookups) <= FAILING_MAX + 1
    server.released.set()
    assert [clock.until(each) for each in lookups] == [()] * len(gone), "the others are looked up later"


def test_a_cancelled_call_does_not_stop_the_look_up_for_others(server: NameServer) -> None:
    clock = ThreadedClock()
    resolver = Resolver(clock)
    server.addresses["a.test"] = ["10.0.0.1"]
    server.hanging.add("a.test")
    cancelled, other = resolver.addresses("a.test"), resolver.addresses("a.test")
    cancelled.cancel()
    assert result_of(cancelled).check(DNSLookupError)
    server.released.set()
    assert hosts(clock.until(other)) == ["10.0.0.1"]


def test_the_result_of_one_call_may_cancel_another(server: NameServer) -> None:
    """As in a program that closes its Clerk after the first error."""
    clock = ThreadedClock()
    resolver = Resolver(clock)
    first, second = resolver.addresses("gone.test"), resolver.addresses("gone.test")
    second.addErrback(lambda failure: failure.trap(DNSLookupError))
    first.addCallback(lambda _: second.cancel())
    clock.turn()
    assert first.called and second.called
    assert clock.until(resolver.addresses("gone.test")) == ()


def test_a_look_up_without_a_thread_has_failed(server: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next one may get a thread. It must not wait for the first for ever."""
    clock = ThreadedClock()
    resolver = Resolver(clock)
    server.addresses["a.test"] = ["10.0.0.1"]

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        assert clock.until(resolver.addresses("a.test")) == ()
    assert hosts(clock.until(resolver.addresses("a.test"))) == ["10.0.0.1"]


def test_ip_addresses_need_no_look_up(server: NameServer) -> None:
    resolver = Resolver(ThreadedClock())
    assert hosts(result_of(resolver.addresses("127.0.0.1"))) == ["127.0.0.1"]
    assert hosts(result_of(resolver.addresses("::1"))) == ["::1"]
    assert server.lookups == []


@pytest.mark.slow
def test_the_number_of_remembered_names_is_limited(server: NameServer) -> None:
    clock = ThreadedClock()
    resolver = Resolver(clock)
    for number in range(NAMES_MAX + 1):
        server.addresses = {f"{number}.test": ["10.0.0.1"]}
        clock.until(resolver.addresses(f"{number}.test"))
    server.addresses.clear()
    assert clock.until(resolver.addresses("0.test")) == ()
    assert hosts(clock.until(resolver.addresses("1.test"))) == ["10.0.0.1"]


@reactor_test()
async def test_hanging_names_do_not_use_the_threads_of_the_reactor(server: NameServer) -> None:
    """The thread pool of the reactor has other work, such as hashing secrets."""
    async with LoopbackServer({"echo": echo}) as served:
        gone = [f"gone{number}.test" for number in range(2 * served.reactor.getThreadPool().max)]
        server.hanging.update(gone)
        server.addresses["here.test"] = ["127.0.0.1"]
        calls = [served.network.call(f"tcp:{name}:7001", "echo", b"", 60) for name in gone]
        assert await deferToThread(lambda: "written") == "written"
        assert await served.network.call(f"tcp:here.test:{served.port}", "echo", b"body", 60) == b"body"
        for call in calls:
            call.addErrback(lambda _: None)


@pytest.mark.parametrize("endpoint", ["tcp:here.test:{}", "tcp:host=here.test:port={}", "tcp:{}:host=here.test"])
@reactor_test()
async def test_endpoints_connect_to_the_resolved_address(server: NameServer, endpoint: str) -> None:
    async with LoopbackServer({"echo": echo}) as served:
        server.addresses["here.test"] = ["::1", "127.0.0.1"]
        assert await served.network.call(endpoint.format(served.port), "echo", b"body", 60) == b"body"


@reactor_test()
async def test_the_resolver_of_the_reactor_is_not_replaced(server: NameServer) -> None:
    """A resolver that the program has installed is used instead of ours."""
    from twisted.internet import reactor as installed

    reactor: Any = installed
    original = reactor.nameResolver
    network = PBNetwork(reactor)
    assert reactor.nameResolver is original
    await network.close()
    installed_resolver: Any = object()
    reactor.installNameResolver(installed_resolver)
    try:
        assert shared_resolver(reactor) is None
    finally:
        reactor.installNameResolver(original)
    assert shared_resolver(Clock()) is None


@reactor_test()
async def test_all_networks_of_a_program_share_one_look_up(server: NameServer) -> None:
    """Otherwise each Clerk would use its own threads for a name that hangs."""
    async with LoopbackServer({"echo": echo}) as served:
        server.addresses["here.test"] = ["127.0.0.1"]
        server.hanging.add("here.test")
        networks = [PBNetwork(served.reactor) for _ in range(5)]
        calls = [each.call(f"tcp:here.test:{served.port}", "echo", b"body", 60) for each in networks]
        server.released.set()
        assert [await call for call in calls] == [b"body"] * 5
        assert server.lookups == ["here.test"]
        resolver = shared_resolver(served.reactor)
        assert resolver is not None
        before = resolver.users
        for network in networks:
            await network.close()
            await network.close()
        assert resolver.users == before - 5
        resolver.close()


def test_the_resolver_is_closed_by_its_last_user_and_can_be_used_again(server: NameServer) -> None:
    clock = ThreadedClock()
    resolver = Resolver(clock)
    server.addresses["a.test"] = ["10.0.0.5"]
    clock.until(resolver.addresses("a.test"))
    server.hanging.add("a.test")
    resolver.users += 1
    resolver.addresses("a.test")
    resolver.close()
    assert len(clock.getDelayedCalls()) == 1, "it has another user"
    resolver.close()
    assert clock.getDelayedCalls() == []
    resolver.users += 1
    lookups = resolver.addresses("a.test")
    clock.advance(LATE_SECONDS)
    assert hosts(result_of(lookups)) == ["10.0.0.5"]
    server.released.set()
    clock.turn()


def test_a_name_that_waited_during_close_can_be_looked_up_again(server: NameServer) -> None:
    clock = ThreadedClock()
    resolver = Resolver(clock)
    names = [f"{number}.test" for number in range(THREADS_MAX + 1)]
    server.hanging.update(names)
    for name in names:
        resolver.addresses(name)
    resolver.close()
    resolver.users += 1
    lookups = resolver.addresses(names[-1])
    server.released.set()
    assert clock.until(lookups) == ()


def test_a_name_that_was_late_during_close_can_be_looked_up_again(server: NameServer) -> None:
    """Its look-up had not begun, since all threads were in use."""
    clock = ThreadedClock()
    resolver = Resolver(clock)
    server.addresses["a.test"] = ["10.0.0.5"]
    clock.until(resolver.addresses("a.test"))
    others = [f"{number}.test" for number in range(THREADS_MAX)]
    server.hanging.update(others)
    for name in (*others, "a.test"):
        resolver.addresses(name)
    clock.advance(LATE_SECONDS)
    resolver.close()
    server.released.set()
    for _ in others:
        clock.turn()
    resolver.users += 1
    server.addresses["a.test"] = ["10.0.0.6"]
    assert hosts(clock.until(resolver.addresses("a.test"))) == ["10.0.0.6"]


@reactor_test()
async def test_twisteds_hostname_endpoints_can_use_it(server: NameServer) -> None:
    """They are used for TLS."""
    from twisted.internet import reactor

    from twisted_kv.transport.resolver import ResolvingReactor

    async with LoopbackServer() as served:
        server.addresses["here.test"] = ["127.0.0.1"]
        resolver = Resolver(reactor)
        endpoint = HostnameEndpoint(ResolvingReactor(reactor, resolver), "here.test", served.port)
        protocol: Any = await endpoint.connect(Factory.forProtocol(Protocol))
        assert protocol.transport.reactor is reactor
        protocol.transport.loseConnection()
    assert server.lookups == ["here.test"]


class Dialler(ThreadedClock, MemoryReactor):
    """Connects to a name with several addresses. An attempt stays pending, as if its packets were dropped."""

    ADDRESSES = ("2001:db8::1", "192.0.2.1", "192.0.2.2", "2001:db8::2")

    def __init__(self, server: NameServer, kind: str = "tcp", security: Any = None) -> None:
        ThreadedClock.__init__(self)
        MemoryReactor.__init__(self)
        server.addresses["a.test"] = [*self.ADDRESSES]
        self.results: list[Any] = []
        endpoint = client_endpoint(self, f"{kind}:a.test:7001", security, Resolver(self))
        self.connecting = endpoint.connect(Factory.forProtocol(Protocol)).addBoth(self.results.append)
        self.turn()

    @property
    def attempts(self) -> dict[str, Any]:
        """The factory for each address that was tried."""
        return {host: factory for host, _, factory, *_ in self.tcpClients}


@pytest.mark.parametrize("reachable", Dialler.ADDRESSES)
@pytest.mark.parametrize("others", ["refuse", "drop"])
@pytest.mark.parametrize("kind", ["tcp", "tls"])
def test_every_address_of_a_name_is_tried(
    server: NameServer, tmp_path: Path, kind: str, others: str, reachable: str
) -> None:
    security = load_security(Credentials(Certificates(tmp_path / "certs").ca)) if kind == "tls" else None
    dialler = Dialler(server, kind, security)
    while reachable not in dialler.attempts:
        assert dialler.seconds() < 1.5
        if others == "refuse":
            [*dialler.attempts.values()][-1].clientConnectionFailed(None, Failure(ConnectionRefusedError()))
        dialler.advance(0.1)
    dialler.attempts[reachable].buildProtocol(None).makeConnection(StringTransport())
    assert [type(each) for each in dialler.results] == [Protocol]
    assert others == "refuse" or all(each.stoppedConnecting for each in dialler.connectors[:-1])
    assert dialler.getDelayedCalls() == []


def test_failed_addresses_cost_no_delay_and_the_first_one_gives_the_error(server: NameServer) -> None:
    dialler = Dialler(server)
    dialler.attempts["192.0.2.1"].clientConnectionFailed(None, Failure(ConnectionRefusedError()))
    for address in ("2001:db8::1", "192.0.2.2", "2001:db8::2"):
        dialler.attempts[address].clientConnectionFailed(None, Failure(NoRouteError()))
    assert dialler.results[0].check(ConnectionRefusedError) and dialler.getDelayedCalls() == []


def test_a_slow_address_can_still_connect_after_the_others_have_failed(server: NameServer) -> None:
    dialler = Dialler(server)
    dialler.pump([1] * 4)
    slow, *others = dialler.attempts.values()
    for other in others:
        other.clientConnectionFailed(None, Failure(NoRouteError()))
    slow.buildProtocol(None).makeConnection(StringTransport())
    assert [type(each) for each in dialler.results] == [Protocol]


def test_cancelling_a_connection_stops_all_its_attempts(server: NameServer) -> None:
    dialler = Dialler(server)
    dialler.advance(0.3)
    dialler.connecting.cancel()
    assert [each.stoppedConnecting for each in dialler.connectors] == [True, True]
    assert len(dialler.results) == 1 and dialler.getDelayedCalls() == []


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@reactor_test()
async def test_clients_and_joining_hosts_reach_the_second_address(server: NameServer, tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    server.addresses["here.test"] = ["127.0.0.2", "127.0.0.1"]
    async with TLSServer(certificates.of("node/1", "here.test")) as tls:
        with socket.socket() as refusing:
            refusing.bind(("127.0.0.2", tls.served.port))
            assert await tls.call_as(Credentials(certificates.ca), "here.test") == b"hello"
            with pytest.raises(StartRefused, match="belongs to another cluster"):
                await fetch_authority(tls.served.reactor, f"tls:here.test:{tls.served.port}", b"")
