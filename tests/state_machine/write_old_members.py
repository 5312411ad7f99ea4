"""Writes directories of members that have one log and different checkpoints. Its arguments are DIR FIRST COUNT.

It is run with an old version of the package, whose state machines make a random history for each seed: writes, shards
that move in small chunks, recoveries, and feature levels that rise at any moment. ``DIR/SEED/GID/MEMBER`` are the
directories, gid 0 those of the controllers. ``DIR/SEED/expected.json`` has what the old version answers at the end.
"""

import sys
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from tests.state_machine.old_member_keys import CLUSTER, GIDS, KEYS, SHARDS, as_text, read_keys
from twisted_kv.consensus.types import Entry, HardState
from twisted_kv.state_machine import commands as group
from twisted_kv.state_machine import controller_commands as control
from twisted_kv.state_machine.config_controller import ControllerMachine
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL, REVISIONS_LEVEL
from twisted_kv.state_machine.leader_tasks import AskDrop, NextConfiguration, Pull
from twisted_kv.state_machine.members import GroupMember
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install, PullRows
from twisted_kv.state_machine.shard_group import GroupMachine
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step, Transaction
from twisted_kv.state_machine.users import User
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.schema import DATA, DATA_FORMAT_1

MEMBERS = 5


class Log:
    """A state machine with the commands that it has applied."""

    def __init__(self, gid: int) -> None:
        self.gid = gid
        self.machine = self.new_machine()
        self.commands: list[bytes] = []

    def new_machine(self) -> Any:
        return GroupMachine(self.gid) if self.gid else ControllerMachine()

    def apply(self, command: Any) -> Any:
        self.commands.append(group.GROUP_COMMANDS.encode(command))
        return self.machine.apply(len(self.commands), self.commands[-1])

    def write_member(self, path: Path, checkpoints: list[int], is_format_1: bool) -> None:
        kind = DATA_FORMAT_1 if is_format_1 else DATA
        with closing(open_directory(str(path), synchronous="OFF", ballast_bytes=0, data_kind=kind)) as directory:
            entries = [Entry(index, 1, (command,)) for index, command in enumerate(self.commands, 1)]
            directory.log.begin_epoch({}, HardState(1, 0), 1, entries)
            machine = self.new_machine()
            for entry in entries[: max(checkpoints)]:
                machine.apply(entry.index, *entry.commands)
                if entry.index in checkpoints:
                    changes, checkpoint = machine.take_changes(), directory.data.checkpoint()
                    for copy in changes.dropped:
                        while not checkpoint.drop(*copy):
                            pass
                    checkpoint.write(list(changes.rows.batches()))
                    checkpoint.commit(entry.index, 1)


class OldCluster:
    """Controllers and groups, without a network."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.logs = {gid: Log(gid) for gid in (0, *GIDS)}
        self.values: dict[str, Any] = {}
        self.highest = [0] * SHARDS
        self.sequence = 0
        self.logs[0].apply(control.CreateCluster(CLUSTER, SHARDS, 1000))
        self.logs[0].apply(control.OpenAdminSession(b"n" * 16))
        self.change(control.Join(tuple((gid, (f"tcp:h:{gid}",)) for gid in GIDS)))

    def run(self) -> None:
        steps = (self.write, self.do_task, self.administer, self.raise_level, self.recover, self.keep_time)
        weights = (30, 45, 2, self.random.choice((0, 1, 4, 12)), self.random.choice((0, 0, 0.5)), 1)
        for step in self.random.choices(steps, weights, k=self.random.choice((40, 200, 500))):
            step(self.logs[self.random.choice(GIDS)])
            for log in map(self.logs.get, GIDS):
                self.highest = [*map(max, self.highest, log.machine.revisions(range(SHARDS)), strict=False)]

    def change(self, change: Any) -> None:
        self.sequence += 1
        self.logs[0].apply(control.AdminCommand(1, self.sequence, self.sequence, change))

    def administer(self, log: Log) -> None:
        others = (
            control.Readdress(log.gid, (f"tcp:h:{self.random.choice(GIDS)}",)),
            control.SetUser(User("someone", reads=("\N{SNOWMAN}\u0378'",))),
        )
        self.change(self.random.choice(others))
        self.logs[0].apply(control.Claim(log.gid, 1, f"group {log.gid}", CLUSTER, None))
        self.change(control.Move(self.random.randrange(SHARDS), log.gid))

    def raise_level(self, log: Log) -> None:
        log = self.random.choice((log, log, log, self.logs[0]))
        log.apply(group.RaiseLevel(self.random.choice((self.random.randint(1, 4), 4, FEATURE_LEVEL)), "old"))

    def recover(self, log: Log) -> None:
        """Not while a group without revisions receives a shard: the old versions left deleted keys in it."""
        others = [self.logs[gid].machine for gid in GIDS]
        if any(each.level < REVISIONS_LEVEL and Pull in map(type, each.tasks()) for each in others):
            return
        members = log.machine.members
        identities = f"new {members.num}", members.identity or "first"
        log.apply(group.SetMembers(members.recovered(members.num + 1, GroupMember(1, "a", ""), *identities)))
        self.administer(log)

    def keep_time(self, log: Log) -> None:
        if log.machine.level >= REVISIONS_LEVEL:
            log.apply(group.AdvanceClock(log.machine.clock, log.machine.clock + 1))
            log.apply(group.KeepHistory((self.random.randrange(SHARDS),), self.random.random() < 0.5))

    def write(self, log: Log) -> None:
        key, self.sequence = self.random.choice(KEYS), self.sequence + 1
        [opened] = log.apply(group.Open((shard_of(key, SHARDS),), b"n" * 16))
        if not isinstance(opened, group.Done):
            return
        value = self.random.choice(("", "é" * 20, b"\xff\n", f"{self.sequence}\n"))
        verb, value = self.random.choice((("p", value), ("p", value), ("a", "more"), ("d", None)))
        if log.machine.level >= REVISIONS_LEVEL and self.random.random() < 0.3:
            [entry] = log.machine.query(group.Read((key,), entries=True))
            unchanged = Condition(key, "revision", "=", entry.value.revision if entry.value else 0)
            verb, value = "t", TRANSACTIONS.encode(Transaction((unchanged,), (Step("p", key, f"if {self.sequence}"),)))
        log.apply(group.Write((group.Operation(verb, key, value, opened.value, self.sequence, self.sequence),)))
        self.values[key] = log.machine.query(group.Read((key,)))[0].value

    def do_task(self, log: Log) -> None:
        task = self.random.choice(log.machine.tasks())
        if isinstance(task, NextConfiguration):
            configuration = self.logs[0].machine.query(control.QueryConfiguration(task.num)).configuration
            if configuration.num == task.num:
                log.apply(group.Configure(CLUSTER, configuration, True))
        elif isinstance(task, Pull):
            self.pull(log, task)
        elif isinstance(task, AskDrop) and self.logs[task.source.gid].apply(Drop(task.shard, task.num)).value:
            log.apply(Dropped(task.shard, task.num))

    def pull(self, log: Log, task: Pull) -> None:
        source, size = self.logs[task.source.gid], self.random.choice((1, 60, 200))
        query = PullRows(task.shard, task.source.num, task.cursor, size, task.freeze, level=log.machine.level)
        while (answer := source.machine.query(query)).state in ("sorting", "handing"):
            if answer.state == "handing":
                source.apply(Freeze(task.shard, task.source.num))
        if answer.state in ("rows", "ahead"):
            facts = (answer.rows, answer.cursor, answer.level, answer.last, answer.total_bytes, answer.runs)
            log.apply(Install(task.shard, task.num, task.chunk, *facts))

    def write_directories(self, path: Path) -> None:
        expected: dict[str, Any] = {"values": as_text(self.values), "highest": self.highest, "groups": {}}
        for gid, log in self.logs.items():
            last = len(log.commands)
            for member, end in enumerate((0, last, *[self.random.randint(0, last) for _ in range(MEMBERS - 2)])):
                checkpoints = [self.random.randint(0, end), end]
                log.write_member(path / str(gid) / str(member), checkpoints, self.random.random() < 0.3)
            if gid:
                counts = log.machine.level >= REVISIONS_LEVEL
                expected["groups"][gid] = {"counts": counts, "read": read_keys(log.machine, counts)}
        expected["audit"] = self.logs[0].machine.query(control.QueryAudit(1, 1000)).records
        (path / "expected.json").write_bytes(msgspec.json.encode(expected))


if __name__ == "__main__":
    for seed in range(int(sys.argv[2]), int(sys.argv[2]) + int(sys.argv[3])):
        cluster = OldCluster(Random(seed))
        cluster.run()
        cluster.write_directories(Path(sys.argv[1], str(seed)))
