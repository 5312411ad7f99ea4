"""Hostile clients: their messages are not executed, and the server continues to work."""

from random import Random

import pytest

from tests.simulation.seeded_errors import AttackedServer
from twisted_kv.simulation.workloads.hostile_clients import PARTS, wrong_order
from twisted_kv.transport.banana import Decoder


@pytest.mark.slow
def test_hostile_clients_are_refused_and_leave_no_connections():
    attacked = AttackedServer()
    assert not attacked.found
    assert attacked.client.refusals > 5
    answers = []
    attacked.hub.at(attacked.world.host("c")).call("tcp:s:7001", "who", b"x", 5.0).addBoth(answers.append)
    assert attacked.world.run_until(lambda: bool(answers), 10.0)
    assert answers == [b"x"]
    assert not [end for end in attacked.hub.streams._sockets if end.host.name == "hostile-client"]


@pytest.mark.slow
@pytest.mark.pure
def test_a_size_limit_for_each_argument_alone_is_detected(monkeypatch):

    class Lenient(Decoder):
        def _on_item(self, item):
            self.size = 0
            super()._on_item(item)

    monkeypatch.setattr("twisted_kv.transport.broker.Decoder", Lenient)
    assert any("together too many" in violation.text for violation in AttackedServer().found)


@pytest.mark.parametrize("count", PARTS)
def test_parts_are_never_in_the_correct_order(count):
    for seed in range(200):
        order = list(wrong_order(Random(seed), count))
        assert order[0] == 0
        assert order != list(range(count))
        assert set(order) <= set(range(count))


@pytest.mark.slow
def test_a_stopped_client_makes_no_more_calls():
    attacked = AttackedServer()
    before = attacked.client.refusals
    attacked.world.run_for(10.0)
    assert attacked.client.refusals == before
