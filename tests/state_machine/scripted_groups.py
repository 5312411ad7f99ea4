"""Helpers for tests of groups: scripted configurations, and a group with its log and its last checkpoint."""

from typing import Any

from tests.support.row_helpers import load_rows, rows_in
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    Configure,
    Done,
    GroupCommand,
    Open,
    Operation,
    Outcome,
    Read,
    Write,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner, empty_configuration, shard_of
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import AskDrop, HandOver, NextConfiguration, Pull
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install, PullAnswer, PullRows
from twisted_kv.state_machine.rows import BEGINNING, Cursor, Row
from twisted_kv.state_machine.runs import encode_batch
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction

CLUSTER = "cluster-a"
VALUE_BYTES_MAX = 1000


class History:
    """Creates configurations from assignments; holders and sources are derived from them."""

    def __init__(self, shards: int) -> None:
        self.configurations = [empty_configuration(shards, 1000)]

    @property
    def newest(self) -> Configuration:
        return self.configurations[-1]

    def assign(self, *gids: int, members: tuple[int, ...] | None = None) -> Configuration:
        """Give shard i to ``gids[i]``. ``members``: the listed groups, by default those that own a shard."""
        before, num = self.newest, self.newest.num + 1
        listed = {member.gid: member for member in before.members}
        gids_listed = sorted(set(gids) - {0}) if members is None else sorted(members)
        present = tuple(listed.get(gid, GroupEntry(gid, num, (f"ep:{gid}:{num}",))) for gid in gids_listed)
        joined = {member.gid: member.joined for member in present}
        holders, sources = [], []
        for gid, holder, source in zip(gids, before.holders, before.sources, strict=True):
            stays = gid == 0 or (holder is not None and (holder.gid, holder.joined) == (gid, joined[gid]))
            holders.append(holder if stays else ShardOwner(gid, joined[gid], num))
            sources.append(source if stays else holder)
        named = {(holder.gid, holder.joined) for holder in holders + sources if holder is not None}
        left = [member for member in before.members + before.former if member not in present]
        former = tuple(member for member in left if (member.gid, member.joined) in named)
        following = Configuration(num, tuple(gids), present, tuple(holders), tuple(sources), former, 1000)
        self.configurations.append(following)
        return following


class Group:
    """A GroupMachine, the log that it applied, and the rows of its last checkpoint."""

    def __init__(self, gid: int, settings: MachineSettings = MACHINE_SETTINGS) -> None:
        self.gid, self.settings = gid, settings
        self.machine = GroupMachine(gid, settings=settings)
        self.log: list[GroupCommand] = []
        self.stored: dict[tuple[int, int, str, str], Any] = {}
        self._covered = 0

    def apply(self, command: GroupCommand) -> Any:
        self.log.append(command)
        return self.machine.apply(len(self.log), GROUP_COMMANDS.encode(command))

    def configure(self, configuration: Configuration, mine: bool = True, cluster: str = CLUSTER) -> Outcome:
        return self.apply(Configure(cluster, configuration, mine))

    def write(self, *operations: Operation) -> tuple[Outcome, ...]:
        return self.apply(Write(operations))

    def open(self, shard: int, nonce: bytes = b"n" * 16) -> Outcome:
        return self.apply(Open((shard,), nonce))[0]

    def get(self, key: str) -> Outcome:
        return self.machine.query(Read((key,)))[0]

    def phases(self) -> dict[tuple[int, int], str]:
        """Return (shard, num) → phase of every copy."""
        return {(line["shard"], line["num"]): line["phase"] for line in self.machine.shards_status()}

    def checkpoint(self) -> set[tuple[int, int, str, str]]:
        """Store the changed rows, as a data store would. Returns their keys."""
        changes = self.machine.take_changes()
        for shard, num in changes.dropped:
            self.stored = {key: value for key, value in self.stored.items() if key[:2] != (shard, num)}
        for row in rows_in(run for batch in changes.rows.batches() for run in encode_batch(batch, 0)):
            key = (row.shard, row.num, row.space, row.name)
            if row.value is None:
                self.stored.pop(key, None)
            else:
                self.stored[key] = row.value
        self._covered = len(self.log)
        return set(changes.rows)

    def restart(self) -> None:
        """Load the rows of the last checkpoint, and replay the rest of the log."""
        before = self.machine
        self.machine = GroupMachine(self.gid, settings=self.settings)
        load_rows(self.machine, [Row(*key, value) for key, value in sorted(self.stored.items())])
        for index, command in enumerate(self.log[self._covered :], self._covered + 1):
            self.machine.apply(index, GROUP_COMMANDS.encode(command))
        assert self.machine.digest() == before.digest()
        assert self.machine.tasks() == before.tasks()
        assert self.machine.status() == before.status()
        assert self.machine.shards_status() == before.shards_status()

    def ask(
        self,
        shard: int,
        num: int,
        cursor: Cursor = BEGINNING,
        bytes_max: int = 100,
        freeze: bool = False,
    ) -> PullAnswer:
        """Request rows until there are some, and apply the freeze if the group asks for it."""
        query = PullRows(shard, num, cursor, bytes_max, freeze, level=FEATURE_LEVEL)
        while (answer := self.machine.query(query)).state in ("sorting", "handing"):
            if answer.state == "handing":
                self.apply(Freeze(shard, num))
        return answer


def installing(answer: PullAnswer, shard: int, num: int, chunk: int = 0) -> Install:
    """Return the command by which the destination logs an answer."""
    facts = (answer.runs, answer.cursor, answer.caught_up, answer.last, answer.total_bytes)
    return Install(shard, num, chunk, *facts)


def carry_out(groups: dict[int, Group], group: Group, task: Any, history: History) -> list[GroupCommand]:
    """Execute a task of ``group`` as the reconciler would, with a perfect network. Returns the logged commands."""
    command: GroupCommand | None = None
    if isinstance(task, NextConfiguration) and task.num <= history.newest.num:
        command = Configure(CLUSTER, history.configurations[task.num], True)
    elif isinstance(task, Pull):
        source_group = groups[task.source.gid]
        answer = source_group.ask(task.shard, task.source.num, task.cursor, freeze=task.freeze)
        if answer.state in ("rows", "ahead"):
            command = installing(answer, task.shard, task.num, task.chunk)
    elif isinstance(task, HandOver):
        command = Freeze(task.shard, task.num)
    elif isinstance(task, AskDrop) and groups[task.source.gid].apply(Drop(task.shard, task.num)) == Done(True):
        command = Dropped(task.shard, task.num)
    if command is None:
        return []
    group.apply(command)
    return [command]


def settle(groups: dict[int, Group], history: History, rounds: int = 200) -> None:
    """Execute tasks until all groups have applied the newest configuration and no shard moves."""
    for _ in range(rounds):
        done = all(group.machine.tasks() == (NextConfiguration(history.newest.num + 1),) for group in groups.values())
        if done:
            return
        for group in groups.values():
            for task in group.machine.tasks():
                carry_out(groups, group, task, history)
    raise AssertionError({gid: group.machine.tasks() for gid, group in groups.items()})


def key_in(shard: int, shards: int, nth: int = 0) -> str:
    """Return a key of this shard; another one for each ``nth``."""
    found = -1
    for number in range(10_000):
        if shard_of(f"k{number}", shards) == shard:
            found += 1
            if found == nth:
                return f"k{number}"
    raise AssertionError("no such key")


def put(key: str, value: Any, sequence: int, floor: int = 1, session: int = 1) -> Operation:
    return Operation("p", key, value, session, sequence, floor)


def append(key: str, value: Any, sequence: int, floor: int = 1, session: int = 1) -> Operation:
    return Operation("a", key, value, session, sequence, floor)


def put_steps(key: str, steps: tuple[Step, ...], sequence: int) -> Operation:
    return Operation("t", key, TRANSACTIONS.encode(Transaction((), steps)), 1, sequence, sequence)


def put_ttl(key: str, value: str, ttl_ms: int, sequence: int) -> Operation:
    return put_steps(key, (Step("p", key, value, None, ttl_ms),), sequence)


def opened(settings: MachineSettings = MACHINE_SETTINGS) -> Shard:
    """Return a copy with one session."""
    shard = Shard(settings)
    assert shard.sessions.open(b"n" * 16) == 1
    return shard


def filled(count: int, settings: MachineSettings = MACHINE_SETTINGS) -> Shard:
    """Return a copy with ``count`` + 1 keys and with results of all kinds."""
    shard = opened(settings)
    for number in range(1, count + 1):
        finish(
            shard.execute(Operation("p", f"é{number * 7 % count}", "v" * number, 1, number, number), VALUE_BYTES_MAX)
        )
    finish(shard.execute(Operation("p", "bytes", b"\xff\x00", 1, count + 1, 1), VALUE_BYTES_MAX))
    finish(shard.execute(Operation("h", "bytes", "x", 1, count + 2, 1), VALUE_BYTES_MAX))
    return shard
