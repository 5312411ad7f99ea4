"""The table of hosts in the state machine of the controllers."""

from twisted_kv.state_machine import hosts
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    ChangeHosts,
    CreateCluster,
    Join,
    Readdress,
)
from twisted_kv.state_machine.hosts import HostAddress, HostEvent, HostRow, HostsChange, HostTable

ROW = HostRow("a", "", HostAddress("tcp", "a", 7000)).with_server(1, 1, "raft")


def test_an_outdated_or_refused_change_changes_nothing():
    machine = ControllerMachine()

    def apply(command):
        return machine.apply(0, CONTROLLER_COMMANDS.encode(command))

    apply(CreateCluster("c", 4, 100))
    first = ChangeHosts(HostsChange(machine.hosts.header, (ROW,)), 0, Join(((1, ("tcp:a:7002",)),)))
    assert apply(first) == Done(True) and machine.ever_joined == {1}
    digest, dropping = machine.digest(), HostsChange(machine.hosts.header, dropped=("a",))
    assert apply(ChangeHosts(first.hosts, 1)) == apply(ChangeHosts(dropping, 0)) == Done(False)
    assert apply(ChangeHosts(dropping, 1, Readdress(9, ("x",)))).error == "NoSuchGroup"
    assert machine.digest() == digest
    assert apply(ChangeHosts(dropping, 1)) == Done(True) and machine.hosts.hosts == {}


def test_the_stored_rows_give_the_same_table_with_a_bounded_history():
    stored = {}
    table = HostTable(lambda space, name, text: stored.update({(space, name): text}))
    for number in range(hosts.EVENTS_MAX + 5):
        table.apply(HostsChange(table.header, (ROW,)), HostEvent(float(number), "text"))
    loaded = HostTable()
    for (space, name), text in sorted([row for row in stored.items() if row[1] is not None]):
        loaded.load(space, name, text)
    assert [*loaded.rows()] == [*table.rows()] and len(loaded.events) == hosts.EVENTS_MAX
