"""The endpoints of the controllers change while others hold them."""

from types import SimpleNamespace

from twisted_kv.replica.tasks.known_controllers import KnownControllers
from twisted_kv.state_machine.group.group_state import Controllers


def test_endpoints_that_the_group_has_received_come_first():
    machine = SimpleNamespace(controllers=Controllers())
    known = KnownControllers(machine, ("c1", "c2"))
    assert list(known) == ["c1", "c2"]
    machine.controllers = Controllers(3, ("c2", "c4"))
    assert list(known) == ["c2", "c4", "c1"] and len(known) == 3 and known[1:] == ("c4", "c1")
