"""Two hosts with a simulated TCP connection, for tests."""

from twisted.internet.endpoints import clientFromString, serverFromString
from twisted.internet.protocol import Factory, Protocol

from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.tcp_reactor import TcpConnections
from twisted_kv.simulation.world.world import World

LARGE = bytes(range(256)) * 4_000


class RecordingProtocol(Protocol):
    """Records the data that it receives, and why the connection was lost."""

    def __init__(self):
        self.heard = []
        self.reason = None
        self.paused = []
        self.stopped = False

    @property
    def text(self):
        return b"".join(self.heard)

    def dataReceived(self, data):
        self.heard.append(data)

    def connectionLost(self, reason):
        self.reason = reason.type

    def pauseProducing(self):
        self.paused.append(True)

    def resumeProducing(self):
        self.paused.append(False)

    def stopProducing(self):
        self.stopped = True


class TcpSetup:
    """A client "c", and a server "s" that listens on port 7."""

    def __init__(self, conditions=None, seed=1):
        self.world = World(seed)
        self.hub = Hub(self.world, conditions or Conditions())
        self.streams = TcpConnections(self.world, self.hub)
        self.client = self.world.host("c")
        self.reactor = self.streams.reactor(self.client)
        self.served = []
        self.boot()

    def boot(self):
        self.server = self.world.host("s")
        self.listen()

    def listen(self):
        listening = []
        endpoint = serverFromString(self.streams.reactor(self.server), "tcp:7")
        endpoint.listen(Factory.forProtocol(self.accept)).addCallback(listening.append)
        (self.port,) = listening

    def accept(self):
        self.served.append(RecordingProtocol())
        return self.served[-1]

    def dial(self):
        """Start to connect, and return a list that will contain the result."""
        result = []
        attempt = clientFromString(self.reactor, "tcp:s:7").connect(Factory.forProtocol(RecordingProtocol))
        attempt.addBoth(result.append)
        return result

    def connected(self):
        result = self.dial()
        assert self.until(lambda: result and self.served)
        return result[0], self.served[-1]

    def until(self, predicate, seconds=60.0):
        return self.world.run_until(lambda: bool(predicate()), seconds)

    def die(self, silent=False):
        self.streams.process_died(self.server, silent)
        self.server.clock.stop()
