"""Every kind of long work on a state machine pauses, and counts what it does: no slice has much of the whole.

The work is measured by growth_meter, not by what it yields. All sizes from which something is done in parts are small.
"""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from tests.growth.growth_meter import Meter
from tests.support.settings import machine_settings
from twisted_kv.state_machine import slices
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdvanceClock,
    Configure,
    KeepHistory,
    Open,
    Operation,
    Read,
    ReadAt,
    ReadChanges,
    ReadSteps,
    ShardPosition,
    Write,
)
from twisted_kv.state_machine.commit_commands import CommitSteps, FinishPart, LockPart
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.leases import LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.slices import KEY_WORK, SLICE_WORK, Work, finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step, Transaction

pytestmark = pytest.mark.pure

NAMES = [f"k{number * 7 % 1000:03}" for number in range(1000)]
DELETE = Step("d", "k", end="l")
LOCK = (0, 1, 1)
SMALL_SLICE = 30 * KEY_WORK
SHARE_MAX = 0.15
SMALL_STEPS = machine_settings(sorted_keys=100, large_keys=100, part_changes=100, deleted_keys=100)


class Filled:
    """A group with one shard that has NAMES. Its methods return work that has not begun."""

    def __init__(self) -> None:
        self.machine, self.index = GroupMachine(1, settings=SMALL_STEPS), 0
        configuration = next_configuration(empty_configuration(1), (GroupEntry(1, 1, ("e",)),), (1,))
        finish(self.apply(Configure("cluster", configuration, True)))
        self.session = finish(self.apply(Open((0,), bytes(16))))[0].value
        self.shard = self.machine.copies[0].contents
        finish(self.lease("grant"))
        finish(self.put())

    def apply(self, command: Any) -> Work[Any]:
        self.index += 1
        return self.machine.apply_in_slices(self.index, GROUP_COMMANDS.encode(command))

    def write(self, verb: str, value: Any, keys: Any = ("k",)) -> Work[Any]:
        first = self.index * len(NAMES)
        return self.apply(
            Write(tuple([Operation(verb, key, value, self.session, first + at, first) for at, key in enumerate(keys)]))
        )

    def transact(self, *steps: Step, when: Any = (), verb: str = "t") -> Work[Any]:
        return self.write(verb, TRANSACTIONS.encode(Transaction(when, steps)))

    def put(self, **end: int) -> Work[Any]:
        return self.transact(*[Step("p", name, "v", **end) for name in NAMES])

    def lease(self, action: Any) -> Work[Any]:
        return self.write("l", LEASE_CHANGES.encode(LeaseChange(action, 1, 5000)))

    def query(self, query: Any) -> Work[Any]:
        return self.machine.query_in_slices(query)

    def after(self, *before: Callable[[Filled], Any]) -> Filled:
        for prepare in before:
            finish(prepare(self))
        return self


def in_order(group: Filled) -> Work[Any]:
    return group.shard.keys.order.sort()


def watched(group: Filled) -> Work[Any]:
    return group.apply(KeepHistory((0,)))


def moving(group: Filled) -> Work[Any]:
    return slices.returning(group.shard.track_changes())


def hashed(group: Filled) -> Work[Any]:
    return slices.returning(group.machine.content_hashes.advance(SLICE_WORK))


def expiring(group: Filled) -> Work[Any]:
    return group.put(ttl_ms=1000)


def leased(group: Filled) -> Work[Any]:
    return group.put(lease=1)


def rewritten(group: Filled) -> Work[Any]:
    return group.write("p", "w", NAMES)


def large(group: Filled) -> Work[Any]:
    return group.write("p", "v" * 50_000, ["large"])


def deleted(group: Filled) -> Work[Any]:
    return group.transact(DELETE)


def locked(group: Filled) -> Work[Any]:
    return group.apply(CommitSteps((LockPart(LOCK, TRANSACTIONS.encode(Transaction((), (DELETE,))), ""),)))


def tick(group: Filled) -> Work[Any]:
    return group.apply(AdvanceClock(group.machine.clock, group.machine.clock + 1000))


def finished(group: Filled) -> Work[Any]:
    [lock] = group.machine.cross_shard.locks()
    return group.apply(CommitSteps((FinishPart(LOCK, ((0, lock.token),), "then"),)))


def voted(group: Filled) -> Work[Any]:
    return group.machine.cross_shard.vote(LockPart(LOCK, b"", ""), Transaction((), (DELETE,)), [0])


def read_steps(group: Filled, *steps: Step) -> Work[Any]:
    return group.query(ReadSteps("k", TRANSACTIONS.encode(Transaction((), steps))))


def at_first_revision(group: Filled) -> Work[Any]:
    return group.query(ReadAt("k", "l", group.shard.keys.history.beginning + 1, 1))


def other_changes(group: Filled) -> Work[Any]:
    return group.query(ReadChanges((ShardPosition(0, group.shard.keys.history.beginning + 1),), "x", "y"))


def trimmed(group: Filled) -> Work[Any]:
    group.shard.keys.history.limit_common_part(0)
    return group.shard.keys.history.reduce_to(0)


KINDS: dict[str, Callable[[Filled], Work[Any]]] = {
    "delete a range": lambda g: deleted(g.after(in_order)),
    "with previous values": lambda g: g.after(in_order).transact(msgspec.structs.replace(DELETE, tells_old=True)),
    "while it is watched": lambda g: deleted(g.after(in_order, watched)),
    "while it moves": lambda g: deleted(g.after(in_order, watched, moving)),
    "while it is hashed": lambda g: deleted(g.after(in_order, hashed)),
    "whose keys expire": lambda g: deleted(g.after(expiring, tick, in_order)),
    "over several shards": lambda g: g.after(in_order).transact(DELETE, verb="x"),
    "lock a range": lambda g: locked(g.after(leased, in_order)),
    "vote on it": lambda g: voted(g.after(in_order, locked)),
    "finish it": lambda g: finished(g.after(leased, in_order, locked)),
    "a condition on a range": lambda g: g.after(in_order).transact(when=(Condition("k", "version", ">", 0, end="l"),)),
    "read a range": lambda g: read_steps(g.after(in_order), Step("g", "k", end="l")),
    "count after a deletion": lambda g: g.after(in_order).transact(DELETE, *[Step("g", "k", end="l", keys_max=1)] * 3),
    "a range that is not sorted": lambda g: read_steps(g, Step("g", "k", end="l", keys_max=1)),
    "many steps": lambda g: g.put(ttl_ms=1000),
    "a batch of puts": lambda g: rewritten(g.after(watched)),
    "appends to a large value": lambda g: g.after(large).write("a", "v", ["large"] * 20),
    "put_hash of a large value": lambda g: g.after(large).write("h", "v", ["large"]),
    "the same as a step": lambda g: g.after(large).transact(Step("h", "large", "v")),
    "revoke a lease": lambda g: g.after(leased).lease("revoke"),
    "begin times to live": lambda g: tick(g.after(expiring)),
    "expire": lambda g: tick(g.after(expiring, tick)),
    "stop a history": lambda g: g.after(watched, rewritten).apply(KeepHistory((0,), is_kept=False)),
    "trim a history": lambda g: trimmed(g.after(watched, rewritten)),
    "pass over a history": lambda g: other_changes(g.after(watched, rewritten)),
    "pass over a large revision": lambda g: other_changes(g.after(watched, deleted)),
    "read the keys before it": lambda g: at_first_revision(g.after(watched, deleted)),
    "discard a half-received shard": lambda g: g.after(expiring).shard.discard_received(),
}


@pytest.fixture
def group() -> Filled:
    return Filled()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_slice_has_much_of_the_work(group: Filled, kind: str) -> None:
    work, meter, left = KINDS[kind](group), Meter(), SMALL_SLICE
    with meter.measure():
        for amount in work:
            left -= amount
            if left <= 0:
                meter.end_turn(True)
                left = SMALL_SLICE
        meter.end_turn(True)
    assert meter.cost.work > len(NAMES) and meter.cost.turn < SHARE_MAX * meter.cost.work


def test_a_slice_of_a_hash_is_limited_by_bytes(group: Filled) -> None:
    finish(group.write("p", "v" * (SLICE_WORK // 4), NAMES[:12]))
    ended = [finish(hashed(group)) for _ in range(5)]
    assert not any(ended[:2]) and ended[-1]


def test_a_read_copies_no_more_values_than_an_answer_can_have(group: Filled) -> None:
    finish(large(group))
    assert 80 < len(finish(group.query(Read(("large",) * 10_000)))) < 90
