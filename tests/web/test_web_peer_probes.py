from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from tests.web.fake_server import FakeNetwork
from twisted_kv.transport.protocol import WHO
from twisted_kv.web.peer_probes import PROBE_SECONDS, Probes


def test_each_endpoint_is_probed_at_intervals() -> None:
    clock = Clock()
    links = FakeNetwork(clock)
    probes = Probes(lambda: ["a", "b"], links, clock)
    assert links.asked == [("a", WHO), ("b", WHO)]
    clock.advance(PROBE_SECONDS / 2)
    assert len(links.asked) == 2
    clock.advance(PROBE_SECONDS / 2)
    assert len(links.asked) == 4
    probes.close()
    assert clock.getDelayedCalls() == []


def test_only_answered_probes_are_measured() -> None:
    clock = Clock()
    links = FakeNetwork(clock, "b")
    links.held["a"] = Deferred()
    probes = Probes(lambda: ["a", "b"], links, clock)
    assert (probes.answers("a"), probes.answers("b")) == (None, False)
    clock.advance(0.3)
    links.held.pop("a").callback(b"answer")
    assert probes.answers("a") is True
    assert (probes.round_trips("a").sum, sum(probes.round_trips("a").counts)) == (0.3, 1)
    assert sum(probes.round_trips("b").counts) == 0
    probes.close()


def test_an_endpoint_that_stops_answering_is_noticed() -> None:
    clock = Clock()
    links = FakeNetwork(clock)
    probes = Probes(lambda: ["a"], links, clock)
    assert probes.answers("a") is True
    links.silent.add("a")
    clock.advance(PROBE_SECONDS)
    assert probes.answers("a") is False
    probes.close()


def test_the_present_endpoints_are_probed() -> None:
    clock = Clock()
    links, endpoints = FakeNetwork(clock), ["a"]
    probes = Probes(lambda: endpoints, links, clock)
    endpoints[:] = ["b"]
    assert (probes.answers("b"), probes.round_trips("b").sum) == (None, 0)
    clock.advance(PROBE_SECONDS)
    assert links.asked == [("a", WHO), ("b", WHO)] and probes.answers("b") is True
    probes.close()


def test_close_cancels_the_probes() -> None:
    clock = Clock()
    links = FakeNetwork(clock)
    cancelled: list[object] = []
    links.held["a"] = Deferred(cancelled.append)
    probes = Probes(lambda: ["a"], links, clock)
    probes.close()
    assert len(cancelled) == 1
    assert clock.getDelayedCalls() == []
