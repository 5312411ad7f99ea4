"""The production transport in the simulator: behaviour, faults, and the detection of resources that are not
released."""

import msgspec
import pytest
from twisted.internet.defer import Deferred, fail, succeed

from twisted_kv.common.constants import WIRE_PART_BYTES
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster, ClusterOptions
from twisted_kv.simulation.nemesis.plans import PLANS, Plan, ShapeHints
from twisted_kv.simulation.runner.run_parameters import draw_shape
from twisted_kv.simulation.runner.single_run import run_seed
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.tcp_network import TcpHub
from twisted_kv.simulation.world.world import World
from twisted_kv.transport import chunks, connection

ENDPOINT = "tcp:s:7001"


class NetworkSetup:
    """A server at ENDPOINT that records its requests, and a client."""

    def __init__(self, seed=1):
        self.world = World(seed)
        self.hub = TcpHub(self.world)
        self.client = self.world.host("c")
        self.network = self.hub.at(self.client)
        self.received = []
        self.boot()

    def boot(self):
        self.server = self.world.host("s")
        doors = {"echo": self.echo, "hang": lambda _: Deferred(), "full": lambda _: fail(Overloaded("full"))}
        self.hub.listen(ENDPOINT, self.server, doors)

    def echo(self, body):
        self.received.append(body)
        return succeed(body + b"!")

    def ask(self, body=b"x", verb="echo", timeout=10.0):
        results = []
        self.network.call(ENDPOINT, verb, body, timeout).addErrback(lambda failure: failure.value).addBoth(
            results.append
        )
        return results

    def asked(self, *arguments, **named):
        results = self.ask(*arguments, **named)
        assert self.until(lambda: results)
        return results[0]

    def until(self, predicate, seconds=60.0):
        return self.world.run_until(lambda: bool(predicate()), seconds)

    def close(self, host):
        closed = []
        self.hub.close_host(host).addCallback(closed.append)
        assert self.until(lambda: closed)
        return self.hub.leaks


@pytest.fixture
def harness():
    return NetworkSetup()


def test_messages_of_any_size_arrive_completely(harness: NetworkSetup):
    assert harness.asked(b"small") == b"small!"
    large = b"x" * (2 * WIRE_PART_BYTES + 1)
    assert harness.asked(large) == large + b"!"
    assert harness.hub.traffic.attempts["echo"] == 2


def test_an_error_of_unknown_type_after_execution_is_reported_as_unknown(harness: NetworkSetup):
    harness.hub.conditions = Conditions(unknown_error=1.0)
    assert type(harness.asked()) is LostAnswer
    assert harness.received == [b"x"]
    assert harness.world.reached == {"unknown error type": 1}
    assert not harness.hub.wrong_refusals


def test_errors_say_whether_the_request_was_sent(harness: NetworkSetup):
    assert type(harness.asked(verb="full")) is NotSent
    assert type(harness.asked(verb="hang", timeout=0.5)) is LostAnswer
    hanging = harness.ask(verb="hang")
    harness.world.run_for(0.1)
    harness.hub.process_died(harness.server)
    harness.server.clock.stop()
    assert harness.until(lambda: hanging, 1)
    assert type(hanging[0]) is LostAnswer
    assert type(harness.asked(timeout=1.0)) is NotSent
    assert not harness.hub.is_listening(ENDPOINT)
    harness.boot()
    assert harness.asked() == b"x!"


def test_a_withheld_message_delays_all_that_follow_on_its_connection(harness: NetworkSetup):
    harness.asked()
    harness.hub.must_withhold = lambda sender, body: body == b"old"
    for body in (b"early", b"old", b"late"):
        harness.network.send(ENDPOINT, "echo", body)
        harness.world.run_for(0.1)
    assert harness.received == [b"x", b"early"]
    harness.hub.release_withheld(elected=True)
    assert harness.until(lambda: harness.received == [b"x", b"early", b"old", b"late"], 1)
    assert harness.world.reached == {"withheld message delivered": 1}


def test_closed_networks_leave_nothing(harness: NetworkSetup):
    harness.asked(b"x" * (WIRE_PART_BYTES + 1))
    harness.hub.stop_listening(ENDPOINT)
    assert not harness.hub.is_listening(ENDPOINT)
    assert harness.close(harness.client) == harness.close(harness.server) == []


def test_memory_that_is_not_released_is_reported(harness: NetworkSetup, monkeypatch):
    monkeypatch.setattr(chunks.Uploads, "_release", lambda self, upload: None)
    harness.asked(b"x" * (WIRE_PART_BYTES + 1))
    (line,) = harness.close(harness.server)
    assert line == f"s counts {WIRE_PART_BYTES + 1} bytes of transfers that have ended"


def test_a_connection_that_is_not_closed_is_reported(harness: NetworkSetup, monkeypatch):
    harness.asked()
    monkeypatch.setattr(connection.Connection, "close", lambda self: succeed(None))
    assert "c has a connection to s" in harness.close(harness.client)


@pytest.mark.pure
def test_a_timer_that_is_not_cancelled_is_reported(harness: NetworkSetup, monkeypatch):
    harness.asked()
    monkeypatch.setattr(connection.Timer, "stop", lambda self: None)
    left = harness.close(harness.client)
    assert left
    assert all(line.startswith("the transport of c waits until") for line in left)


@pytest.mark.slow
def test_a_cluster_works_on_the_production_transport(tmp_path):
    """Values are larger than a single message."""
    world = World(3)
    cluster = Cluster(world, str(tmp_path), ClusterOptions(1, {100: 3}, wire=True))

    def results(deferred):
        outcome = []
        deferred.addBoth(outcome.append)
        assert world.run_until(lambda: outcome, 60)
        return outcome[0]

    results(cluster.controller_clerk("admin").join({100: cluster.endpoints(100)}, timeout=30))
    clerk, value = cluster.clerk("clerk"), "v" * 600_000
    assert results(clerk.put("k", value)) is None
    cluster.kill(cluster.wait_for_leader(100))
    assert results(clerk.get("k")) == value
    cluster.restart(cluster.dead[0])
    cluster.change_addresses(100)
    assert cluster.settle()
    assert results(cluster.clerk("another").get("k")) == value
    cluster.terminate(cluster.groups[CONTROLLERS][0])
    assert cluster.settle()
    assert cluster.close()
    assert cluster.alive == []
    assert cluster.hub.leaks == cluster.checker.violations == []


def test_runs_on_the_production_transport_have_large_values_or_small_parts():
    shapes = [draw_shape(World(seed).random_for("shape"), PLANS["wire"]) for seed in range(30)]
    assert all(
        shape.wire and (shape.large_value_clients or shape.knobs.part_bytes < WIRE_PART_BYTES) for shape in shapes
    )
    assert {shape.large_value_clients for shape in shapes} == {0, 1}
    assert not any(draw_shape(World(seed).random_for("shape"), PLANS["lossy"]).wire for seed in range(30))
    some = [draw_shape(World(seed).random_for("shape"), PLANS["everything"]).wire for seed in range(100)]
    assert 3 < sum(some) < 30


@pytest.mark.long
def test_no_call_fails_without_faults():
    report = run_seed(1, Plan("calm", shape=ShapeHints(groups=(1,), members=(3,), wire=(True,))))
    assert (report.violations, report.void) == ((), "")


@pytest.mark.long
def test_two_runs_of_one_seed_are_identical():
    plan = msgspec.structs.replace(PLANS["wire"], shape=ShapeHints(groups=(1,), members=(3,), wire=(True,)))
    assert run_seed(2, plan).digest == run_seed(2, plan).digest
