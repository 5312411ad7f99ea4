"""Members that apply an entry in slices get the results and rows of members that apply it at once.

The expected checksums are those that ``RandomLog`` returns at commit 087eefe5.
"""

import zlib
from random import Random
from typing import Any

import msgspec
import pytest

from tests.state_machine.scripted_groups import Group, History
from tests.support.settings import machine_settings
from twisted_kv.state_machine.commands import AdvanceClock, KeepHistory, Operation, Write, WrongGroup
from twisted_kv.state_machine.commit_commands import CommitSteps, FinishPart, LockPart
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.leases import LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.transactions import TRANSACTIONS, ByAge, Condition, Step, Transaction

EXPECTED = [3022623073, 4234483813, 1573126607, 3985130849]
TAGS = [next(tag for number in range(9) if shard_of(tag := f"{{{number}}}", 2) == shard) for shard in (0, 1)]


def as_released(result: Any) -> Any:
    """Return a result without ``is_throttled``, a later field that only request handlers set and nobody stores."""
    if isinstance(result, WrongGroup):
        assert not result.is_throttled
        return msgspec.to_builtins(result)[:-1]
    return [*map(as_released, result)] if isinstance(result, tuple) else result


class RandomLog:
    """A group with two shards that applies random commands with ranges, times to live, leases and locks."""

    def __init__(self, seed: int) -> None:
        self.random, self.group, self.history = (
            Random(seed),
            Group(1, machine_settings(large_keys=3, part_changes=3)),
            History(2),
        )
        self.checksum = self.sequence = self.now = 0
        self.group.configure(self.history.assign(1, 1))
        self.sessions = [self.group.open(shard).value for shard in (0, 1)]

    def pick(self, *choices: Any) -> Any:
        return choices[int(self.random.random() * len(choices))]

    def key(self, tag: str) -> str:
        return f"{tag}{self.pick(*range(40)):02}"

    def step(self, tag: str, is_cross_shard: bool) -> Step:
        key, end = sorted([self.key(tag), self.key(tag)])
        some = self.key(tag)
        steps = [
            *[Step("p", self.key(tag), "1", None, self.pick(0, 0, 1000, 5000)) for _ in range(8)],
            Step("p", some, "é", lease=self.pick(0, 1)),
            Step("p", some, "2", keeps_end=True, tells_old=True),
            Step(self.pick(*"ah"), some, "3"),
            Step("d", some),
            Step("d", key, end=end, tells_old=self.pick(False, True)),
            Step("g", key, end=end, keys_max=self.pick(None, 0, 3), lacks_values=self.pick(False, True)),
            Step("g", key, end=end, by_age=ByAge(3, self.pick(0, 30, 1000))),
        ]
        return self.pick(*steps, *([] if is_cross_shard else [Step("q", tag, lease=self.pick(0, 1))]))

    def transaction(self, *tags: str) -> bytes:
        when = Condition(self.key(tags[0]), "version", "<", 4, end=self.pick(None, self.key(tags[0])))
        then, otherwise = ([self.step(self.pick(*tags), len(tags) > 1) for _ in range(count)] for count in (20, 3))
        return TRANSACTIONS.encode(Transaction((when,), tuple(then), tuple(otherwise)))

    def command(self) -> Any:
        shard, kind = self.pick(0, 1), self.pick(*"tttttxxlllpcchL")
        tag, self.sequence = TAGS[shard], self.sequence + 1
        if kind == "c":
            self.now += 700
            return AdvanceClock(self.now - 700, self.now)
        if kind == "h":
            return KeepHistory((shard,), self.pick(True, True, False))
        if kind == "L":
            return CommitSteps((LockPart((0, 1, self.sequence), self.transaction(tag, tag), ""),))
        if (locks := [*self.group.machine.cross_shard.locks()]) and kind in "lx":
            return CommitSteps(tuple([FinishPart(lock.id, ((lock.shard, lock.token),), "then") for lock in locks]))
        lease = LEASE_CHANGES.encode(LeaseChange(self.pick("grant", "grant", "grant", "revoke"), 1, 4000))
        value = {"t": self.transaction(tag), "x": self.transaction(*TAGS), "l": lease, "p": "v"}[kind]
        return Write((Operation(kind, self.key(tag), value, self.sessions[shard], self.sequence, self.sequence),))

    def run(self) -> int:
        """Return a checksum of all results and rows. In the second half, the changes of a moving shard are numbered."""
        for number in range(200):
            if number == 100:
                self.group.configure(self.history.assign(2, 1))
            self.add(as_released(self.group.apply(self.command())))
            if number % 10 == 9:
                self.group.checkpoint()
                self.add(sorted(self.group.stored.items()))
        return self.checksum

    def add(self, value: Any) -> None:
        self.checksum = zlib.crc32(msgspec.msgpack.encode(value), self.checksum)


@pytest.mark.slow
def test_results_and_rows_are_those_of_an_older_release() -> None:
    assert [RandomLog(seed).run() for seed in range(4)] == EXPECTED
