"""Host names are resolved by the production resolver; look-ups may hang or fail."""

import pytest
from twisted.internet.defer import succeed

from twisted_kv.interfaces import NotSent
from twisted_kv.simulation.world.tcp_network import TcpHub
from twisted_kv.simulation.world.world import World


@pytest.fixture
def hub():
    world = World(1)
    hub = TcpHub(world)
    for name in ("s", "t"):
        hub.listen(f"tcp:{name}:7", world.host(name), {"say": succeed})
    return hub


def called(hub: TcpHub, client, name):
    """Return the result of a call within some seconds."""
    outcome = []
    client.call(f"tcp:{name}:7", "say", b"x", 3.0).addBoth(outcome.append)
    hub.world.run_for(4)
    (ended,) = outcome
    return ended if isinstance(ended, bytes) else ended.type


@pytest.mark.parametrize("trouble", ["hangs", "fails"])
def test_a_failing_look_up_does_not_affect_other_names(hub: TcpHub, trouble):
    client = hub.at(hub.world.host("c"))
    hub.names["c", "t"] = trouble
    assert called(hub, client, "t") is NotSent
    assert called(hub, client, "s") == b"x"
    hub.heal()
    hub.world.run_for(10)
    assert called(hub, client, "t") == b"x"


def test_the_last_known_address_is_used_while_a_look_up_hangs(hub: TcpHub):
    host = hub.world.host("c")
    client = hub.at(host)
    assert called(hub, client, "s") == b"x"
    hub.names["c", "s"] = "hangs"
    for end in hub.streams.sockets_of(host):
        end.abortConnection()
    hub.world.run_for(1)
    assert called(hub, client, "s") == b"x"


def test_a_hanging_look_up_leaves_nothing_after_close(hub: TcpHub):
    host = hub.world.host("c")
    hub.names["c", "s"] = "hangs"
    assert called(hub, hub.at(host), "s") is NotSent
    closed = []
    hub.close_host(host).addCallback(closed.append)
    assert hub.world.run_until(lambda: closed, 10)
    assert hub.leaks == []
