"""The helpers of ``socket_cluster``: a killed server does nothing more, and the unreliable network loses what it
should."""

import socket
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred, succeed
from twisted.internet.protocol import ClientFactory, Factory, Protocol
from twisted.internet.task import Clock, deferLater

from tests.scenarios.lab_cluster import CONTROLLERS, LabCluster, Settings
from tests.scenarios.socket_cluster import (
    DELAY_SECONDS_MAX,
    KillableDisk,
    KillableReactor,
    LossyNetwork,
    NetworkConditions,
    SocketLabCluster,
    reserved_port,
)
from twisted_kv.interfaces import LostAnswer

CALLS = 600


class EchoNetwork:
    """An INetwork that answers each call at once with its body."""

    def __init__(self) -> None:
        self.received: list[bytes] = []

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        self.received.append(body)

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        self.received.append(body)
        return succeed(body)


def outcomes(network: LossyNetwork, clock: Clock) -> Counter[str]:
    """Make many calls; return how many had each outcome."""
    counted: Counter[str] = Counter()
    for _ in range(CALLS):
        answer = network.call("e", "verb", b"body", 1.0)
        answer.addCallbacks(
            lambda _: counted.update(["answered"]),
            lambda failure: counted.update([str(failure.value)]) if failure.check(LostAnswer) else failure,
        )
    clock.advance(DELAY_SECONDS_MAX)
    return counted


def test_a_tenth_of_the_requests_and_a_tenth_of_the_answers_are_lost() -> None:
    """81 % succeed, 10 % are never executed, 9 % are executed and fail."""
    clock, network, conditions = Clock(), EchoNetwork(), NetworkConditions()
    lossy = LossyNetwork(network, clock, Random(1), conditions)  # type: ignore[arg-type]
    assert outcomes(lossy, clock) == {"answered": CALLS}
    conditions.unreliable = True
    network.received.clear()
    counted = outcomes(lossy, clock)
    assert abs(counted["answered"] / CALLS - 0.81) < 0.03
    assert abs(counted["e: the request was lost"] / CALLS - 0.10) < 0.03
    assert abs(len(network.received) / CALLS - 0.90) < 0.03
    assert sum(counted.values()) == CALLS


def test_one_way_messages_are_delayed_reordered_and_lost() -> None:
    clock, network, conditions = Clock(), EchoNetwork(), NetworkConditions()
    lossy = LossyNetwork(network, clock, Random(1), conditions)  # type: ignore[arg-type]
    conditions.unreliable = True
    for number in range(CALLS):
        lossy.send("e", "verb", b"%d" % number)
    assert network.received == []
    clock.pump([DELAY_SECONDS_MAX / 10] * 11)
    assert abs(len(network.received) / CALLS - 0.90) < 0.03
    assert network.received != sorted(network.received, key=int)


class RecordingProtocol(Protocol):
    """Records all received data and the loss of the connection."""

    def __init__(self) -> None:
        self.received: list[Any] = []

    def dataReceived(self, data: bytes) -> None:
        self.received.append(data)

    def connectionLost(self, reason: Any = None) -> None:
        self.received.append("lost")


@pytest_twisted.ensureDeferred
async def test_a_killed_process_does_nothing_more() -> None:
    """Its timers, disk and connections of both directions stop at once; peers see lost connections; its port is free
    again."""
    from twisted.internet import reactor

    ports = reserved_port(), reserved_port()
    port, peer_port = [reserved.getsockname()[1] for reserved in ports]
    killed, other = KillableReactor(reactor), KillableReactor(reactor)
    accepted, connected, peer_accepted, peer_connected = protocols = [RecordingProtocol() for _ in range(4)]
    executed: list[str] = []
    killed.listenTCP(port, Factory.forProtocol(lambda: accepted), interface="127.0.0.1")
    other.listenTCP(peer_port, Factory.forProtocol(lambda: peer_accepted), interface="127.0.0.1")
    killed.connectTCP("127.0.0.1", peer_port, ClientFactory.forProtocol(lambda: connected))
    other.connectTCP("127.0.0.1", port, ClientFactory.forProtocol(lambda: peer_connected))
    await wait_until(lambda: all(protocol.transport is not None for protocol in protocols))
    for protocol in (peer_accepted, peer_connected):
        protocol.transport.write(b"too late")
    killed.callLater(0, executed.append, "timer")
    closed = killed.kill()
    killed.callLater(0, executed.append, "later timer")
    KillableDisk(killed).run(lambda: executed.append("disk"))
    await closed
    await wait_until(lambda: peer_accepted.received == peer_connected.received == ["lost"])
    assert (executed, accepted.received, connected.received) == ([], [], [])
    successor = KillableReactor(reactor)
    successor.listenTCP(port, Factory(), interface="127.0.0.1")
    await successor.kill()
    await other.kill()
    for reserved in ports:
        reserved.close()


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_a_server_that_stops_by_itself_fails_the_scenario(tmp_path: Path) -> None:
    """With two of three controllers left, the scenario itself would pass."""

    async def scenario(lab: LabCluster) -> None:
        await lab.query()
        await lab.stop(CONTROLLERS, 1)
        port = int(lab.endpoints(CONTROLLERS)[0].rpartition(":")[2])
        with socket.create_server(("127.0.0.1", port)):
            await lab.start(CONTROLLERS, 1)
        await lab.query()

    with pytest.raises(AssertionError, match=r"ctl-1 stopped by itself(.|\n)*cannot listen"):
        await SocketLabCluster(Settings(str(tmp_path), gids=())).run(scenario)


async def wait_until(condition: Callable[[], bool]) -> None:
    """Wait at most five seconds for a condition."""
    from twisted.internet import reactor

    for _ in range(500):
        if condition():
            return
        await deferLater(reactor, 0.01)
    raise AssertionError("condition not met within 5 s")
