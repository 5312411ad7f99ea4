"""Writes small data directories of a group and of a controller; docs/internals/storage.md shows their contents."""

from pathlib import Path

from tests.support.row_helpers import write_rows
from twisted_kv.consensus.types import Entry, HardState, Ready
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Open, Operation, Write
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, empty_configuration, next_configuration
from twisted_kv.state_machine.controller.config_changes import apply_change
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster, Join
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.members import Membership, formed_members
from twisted_kv.storage.directory import ReplicaDirectory, open_directory

SHARDS = 4
SERVERS = ("tcp:127.0.0.1:7101", "tcp:127.0.0.1:7102", "tcp:127.0.0.1:7103")
IDENTITY = {"kind": "group", "gid": "100", "node": "1", "consensus": "raft", "incarnation": "5eed" * 8}
CLUSTER = "c0ffee" * 5
VALUES: tuple[tuple[str, str | bytes], ...] = (
    ("user:1", "Ada"),
    ("user:2", "Grace"),
    ("picture", b"\x89PNG\r\n"),
    ("city", "Zürich"),
)
FORMED = Membership(formed_members({1: "a", 2: "b", 3: "c"}, {}, "group")).facts


def first_configuration() -> Configuration:
    """Return the configuration in which group 100 owns all shards."""
    return next_configuration(empty_configuration(SHARDS), [GroupEntry(100, 1, SERVERS)], (100,) * SHARDS)


def group_commands() -> list[bytes]:
    """Return commands that apply the configuration, open a session per shard, and write four keys."""
    writes = tuple(
        Operation("p", key, value, session=1, sequence=number, floor=number)
        for number, (key, value) in enumerate(VALUES, 1)
    )
    commands = (Configure(CLUSTER, first_configuration(), True), Open(tuple(range(SHARDS)), b"n" * 16), Write(writes))
    return [GROUP_COMMANDS.encode(command) for command in commands]


def make_group_directory(path: Path, close: bool = True) -> ReplicaDirectory:
    """Make a group's directory with entries 1 to 5 and a checkpoint at 4."""
    directory = open_directory(str(path))
    directory.bind({**IDENTITY, **FORMED})
    configure, opened, write = group_commands()
    entries = (Entry(1, 2), Entry(2, 2, (configure,)), Entry(3, 2, (opened,)), Entry(4, 2, (write,)))
    directory.log.save(Ready(hard_state=HardState(2, 1), entries=entries))
    machine = GroupMachine(100)
    for entry in entries:
        for command in entry.commands:
            machine.apply(entry.index, command)
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, machine.take_changes().rows.rows())
    checkpoint.commit(4, 2)
    directory.log.save(Ready(entries=(Entry(5, 2, (opened, opened)),)))
    if close:
        directory.close()
    return directory


def make_controller_directory(path: Path) -> None:
    """Make a controller's directory: the cluster is created, and one group has joined."""
    machine = ControllerMachine()
    machine.apply(1, CONTROLLER_COMMANDS.encode(CreateCluster(CLUSTER, SHARDS, 1 << 21)))
    machine._append(apply_change(machine._newest, Join(((100, SERVERS),))))  # type: ignore[arg-type]
    directory = open_directory(str(path))
    directory.bind({**IDENTITY, "kind": "controller", "gid": "0"})
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, machine.take_changes().rows.rows())
    directory.log.save(Ready(hard_state=HardState(1, 1), entries=(Entry(1, 1),)))
    checkpoint.commit(1, 1)
    directory.close()
