"""The leader of the controllers asks the groups how they are."""

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.task import Clock

from twisted_kv.operations.hosts.observer import ClusterObserver
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster


def test_a_controller_that_stops_while_it_asks_logs_no_error():
    machine, cancelled, errors = ControllerMachine(), [], []
    machine.apply(0, CONTROLLER_COMMANDS.encode(CreateCluster("c", 4, 100)))
    observer = ClusterObserver(machine, dict, lambda *_: Deferred(lambda _: cancelled.append(True)), Clock(), float)
    ensureDeferred(observer.observe()).addErrback(lambda failure: errors.append(failure.type)).cancel()
    assert (cancelled, errors) == ([True], [CancelledError])
