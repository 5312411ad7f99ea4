"""The proxies deliver bytes late or break connections, but change nothing, as TCP guarantees."""

from random import Random

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import clientFromString
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater

from tests.chaos.chaos_proxy import BLACK_HOLE, CUT, FROZEN, HEALTHY, HELD_BYTES_MAX, LinkConditions, Mesh

LINK = ("one", "other")
WAIT_SECONDS = 20.0


class RecordingProtocol(Protocol):
    """Records received data and the close of the connection."""

    def __init__(self):
        self.received = b""
        self.closed = False
        self._waiters = []

    def dataReceived(self, data):
        self.received += data
        self._check()

    def connectionLost(self, reason):
        self.closed = True
        self._check()

    def wait_until(self, condition):
        """Return a Deferred that fires when the condition is true."""
        from twisted.internet import reactor

        done = Deferred()
        self._waiters.append((condition, done))
        self._check()
        return done.addTimeout(WAIT_SECONDS, reactor)

    def _check(self):
        waiters, self._waiters = self._waiters, []
        for condition, done in waiters:
            if condition():
                done.callback(None)
            else:
                self._waiters.append((condition, done))


class ProxyHarness:
    """A server that is reached through one link."""

    def __init__(self, reactor):
        self.reactor = reactor
        self.servers = []
        self.mesh = Mesh(reactor, Random(7), lambda name: self.port.getHost().port)
        self.endpoint = self.mesh.endpoint(*LINK)
        self.link = self.mesh.links[LINK]
        factory = Factory()
        factory.noisy = False
        factory.buildProtocol = self._serve
        self.port = reactor.listenTCP(0, factory, interface="127.0.0.1")

    def _serve(self, address):
        server = RecordingProtocol()
        self.servers.append(server)
        return server

    async def connect(self):
        factory = Factory.forProtocol(RecordingProtocol)
        factory.noisy = False
        return await clientFromString(self.reactor, self.endpoint).connect(factory)

    async def connected_pair(self):
        """Return the protocols of a new client and its server, which have exchanged data."""
        client = await self.connect()
        client.transport.write(b"hello")
        while not self.servers or not self.servers[-1].received:
            await self.next_iteration()
        server = self.servers[-1]
        server.received = b""
        return client, server

    def next_iteration(self):
        return deferLater(self.reactor, 0.002)


@pytest.fixture
def harness():
    from twisted.internet import reactor

    harness = ProxyHarness(reactor)
    yield harness
    pytest_twisted.blockon(harness.mesh.close())
    pytest_twisted.blockon(harness.port.stopListening())


LINK_STATES = {
    "fair": HEALTHY,
    "slow": LinkConditions(delay_seconds=(0.0, 0.01)),
    "narrow": LinkConditions(bytes_per_second=3e6),
    "both": LinkConditions(delay_seconds=(0.001, 0.005), bytes_per_second=5e6),
}


@pytest.mark.slow
@pytest.mark.parametrize("conditions", LINK_STATES.values(), ids=LINK_STATES)
@pytest_twisted.ensureDeferred
async def test_a_stream_arrives_as_it_was_sent(harness, conditions):
    """Megabytes in both directions; more than a link holds, so the sender has to wait."""
    client, server = await harness.connected_pair()
    harness.link.conditions = conditions
    random = Random(11)
    there, back = random.randbytes(2 * HELD_BYTES_MAX), random.randbytes(HELD_BYTES_MAX)
    client.transport.write(there)
    server.transport.write(back)
    await server.wait_until(lambda: len(server.received) >= len(there))
    await client.wait_until(lambda: len(client.received) >= len(back))
    assert (server.received, client.received) == (there, back)


@pytest_twisted.ensureDeferred
async def test_sent_bytes_arrive_before_the_close(harness):
    client, server = await harness.connected_pair()
    harness.link.conditions = LinkConditions(delay_seconds=(0.01, 0.02))
    client.transport.write(b"goodbye")
    client.transport.loseConnection()
    await server.wait_until(lambda: server.closed)
    assert server.received == b"goodbye"


@pytest_twisted.ensureDeferred
async def test_a_cut_link_refuses_connections_and_keeps_its_port(harness):
    """Connections break and new ones are refused; after healing, the same port works again."""
    client, server = await harness.connected_pair()
    harness.link.conditions = CUT
    await client.wait_until(lambda: client.closed)
    await server.wait_until(lambda: server.closed)
    for _ in range(3):
        with pytest.raises(ConnectionRefusedError):
            await harness.connect()
    harness.link.conditions = HEALTHY
    await harness.connected_pair()


@pytest_twisted.ensureDeferred
async def test_a_frozen_link_delivers_everything_when_it_heals(harness):
    """Data, closes and new connections wait."""
    client, server = await harness.connected_pair()
    harness.link.conditions = FROZEN
    client.transport.write(b"one ")
    client.transport.write(b"two")
    other = await harness.connect()
    other.transport.write(b"three")
    client.transport.loseConnection()
    for _ in range(20):
        await harness.next_iteration()
    assert (server.received, server.closed) == (b"", False)
    harness.link.conditions = HEALTHY
    await server.wait_until(lambda: server.closed)
    assert server.received == b"one two"
    [new_server] = harness.servers[1:]
    await new_server.wait_until(lambda: new_server.received == b"three")


@pytest.mark.parametrize("conditions", [BLACK_HOLE, LinkConditions(out="drop")], ids=["both", "one-way"])
@pytest_twisted.ensureDeferred
async def test_a_direction_that_lost_bytes_carries_no_others(harness, conditions):
    """Neither side notices the loss until the link heals; then the connection breaks, and a new one works."""
    client, server = await harness.connected_pair()
    harness.link.conditions = conditions
    client.transport.write(b"lost")
    server.transport.write(b"back")
    if conditions.back == "pass":
        await client.wait_until(lambda: client.received == b"back")
    for _ in range(20):
        await harness.next_iteration()
    assert (server.received, server.closed, client.closed) == (b"", False, False)
    client.transport.write(b"later")
    harness.link.conditions = HEALTHY
    await client.wait_until(lambda: client.closed)
    await server.wait_until(lambda: server.closed)
    assert server.received == b""
    await harness.connected_pair()


@pytest_twisted.ensureDeferred
async def test_a_connection_that_lost_nothing_survives_a_black_hole(harness):
    client, server = await harness.connected_pair()
    harness.link.conditions = BLACK_HOLE
    harness.link.conditions = HEALTHY
    client.transport.write(b"still here")
    await server.wait_until(lambda: server.received == b"still here")


@pytest_twisted.ensureDeferred
async def test_a_link_that_resets_breaks_connections(harness):
    client, server = await harness.connected_pair()
    harness.link.conditions = LinkConditions(resets_per_second=200.0)
    await client.wait_until(lambda: client.closed)
    await server.wait_until(lambda: server.closed)
    harness.link.conditions = HEALTHY
    await harness.connected_pair()


@pytest_twisted.ensureDeferred
async def test_a_connection_to_a_stopped_server_is_closed(harness):
    harness.mesh.links[LINK].port_of = lambda: None
    client = await harness.connect()
    await client.wait_until(lambda: client.closed)
