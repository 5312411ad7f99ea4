"""Random batches on three groups have the effect of executing their decided transactions one by one on one group.

Both stores take the same plain writes between a batch's votes and its commit, so that the batch is executed at other
revisions than its votes have assumed.
"""

from collections import Counter
from random import Random

import pytest

from tests.state_machine.batching_groups import KEYS, SHARDS, Store, steps
from tests.state_machine.scripted_groups import VALUE_BYTES_MAX
from twisted_kv.state_machine.batch_commands import NO_TOKEN, CommitBatch, Finish
from twisted_kv.state_machine.commands import LOCKED, Done, ErrorOutcome, Read, WrongGroup
from twisted_kv.state_machine.keys.transaction_checks import check_steps
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step

NAMES = ("", "a", "b")
ALL_KEYS = [tag + name for tag in KEYS for name in NAMES]


class Run:
    """The two stores, and the operations that need another batch."""

    def __init__(self, seed):
        self.random, self.store, self.serial = Random(seed), Store(), Store(1, 1, 1)
        self.waiting, self.seen = [], Counter()
        for store in (self.store, self.serial):
            for key in KEYS:
                store.change_lease(key, "grant")

    def chance(self, probability):
        return self.random.random() < probability

    def condition(self):
        choice = self.random.choice
        key, tag, relation = choice(ALL_KEYS), choice(KEYS), choice(("=", "!=", "!=", "<", ">"))
        revision = self.store.owner(key).machine.batches.served(KEYS.index(key.rstrip("ab"))).keys.revision
        return choice(
            [
                Condition(key, "value", relation, text=choice("12")),
                Condition(key, "version", relation, choice((0, 1, 2))),
                Condition(key, "revision", relation, max(0, revision + choice((-2, -1, 0, 1, 2, 3)))),
                Condition(key, "created", relation, choice((0, revision, revision + 1, revision + 2))),
                Condition(key, "lease", relation, 5),
                Condition(tag, "count", relation, 1, end=tag + "b"),
            ]
        )

    def step(self):
        choice = self.random.choice
        key, tag = choice(ALL_KEYS), choice(KEYS)
        common = [Step("p", key, choice("12")), Step("i", key, "1"), Step("d", key)]
        rare = [
            Step("a", key, choice("1x")),
            Step("h", key, "1"),
            Step("g", key),
            Step("p", key, "2", tells_old=True, keeps_end=True),
            Step("p", key, "1", ttl_ms=500),
            Step("p", key, "1", lease=choice((5, 5, 6))),
            Step("g", tag + "a", end=tag + "c"),
            Step("d", tag, end=tag + "b"),
        ]
        return choice(rare if self.chance(0.4) else common)

    def transaction(self):
        def some(make, *counts):
            return [make() for _ in range(self.random.choice(counts))]

        while True:
            when, otherwise = some(self.condition, 0, 0, 1, 1, 2), some(self.step, 0, 0, 1, 2)
            transaction = steps(*some(self.step, 0, 1, 2, 2, 3), when=when, otherwise=otherwise)
            if finish(check_steps(None, TRANSACTIONS.encode(transaction), VALUE_BYTES_MAX, SHARDS)) == transaction:
                return transaction

    def disturb(self, may_write):
        """Sometimes move shards, restart the groups, or write a key that is not locked."""
        if self.chance(0.04):
            self.store.assign(*self.random.choices((1, 2, 3), k=SHARDS))
        if self.chance(0.01):
            self.store.restart()
        if may_write and self.chance(0.3):
            step = Step("p", self.random.choice(ALL_KEYS), "1")
            if self.store.write(step) != LOCKED:
                self.serial.write(step)

    def run_batch(self):
        store, random = self.store, self.random
        new = [store.operation(self.transaction()) for _ in range(6 - len(self.waiting))]
        batch = store.batch(*self.waiting, *new)
        positions = range(len(batch.operations))
        for gid in batch.parts:
            self.disturb(True)
            if self.chance(0.05):  # the answer is lost
                batch.lock(gid, random.sample(positions, 3))
            if self.chance(0.95):
                batch.vote(gid, batch.lock(gid, [each for each in positions if self.chance(0.95)]))
        self.disturb(True)
        if self.chance(0.03):
            batch.resolve()
        self.waiting = []
        for position, (operation, outcome) in enumerate(zip(batch.operations, batch.commit(), strict=True)):
            if outcome is None or type(outcome) is WrongGroup:
                self.waiting.append(operation)
            else:
                assert outcome == self.execute_serially(operation), TRANSACTIONS.decode(operation.value)
                votes = [answer.votes[position] for answer in batch.answers.values() if position in answer.votes]
                self.seen["speculated"] += any(vote.after for vote in votes)
            self.seen[batch.branches.get(position, type(outcome))] += 1
        self.disturb(False)
        batch.finish()
        for gid in batch.parts if self.chance(0.2) else ():  # late repetitions
            batch.lock(gid)
            batch.finish()
        batch.finish(Finish(batch.id, tuple((shard, NO_TOKEN) for shard in range(SHARDS)), {}))
        store.owner(KEYS[0]).apply(CommitBatch(forgotten=(batch.id,)))
        assert entries(store) == entries(self.serial) and not store.has_locks

    def execute_serially(self, operation):
        return self.serial.groups[1].write(self.serial.operation(TRANSACTIONS.decode(operation.value)))[0]


def entries(store):
    """Return each key's value, revisions, version, time to live and lease."""
    return [store.owner(key).machine.query(Read((key,), entries=True)) for key in ALL_KEYS]


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 16), marks=pytest.mark.slow)])
def test_batches_equal_a_serial_execution(seeds):
    seen = Counter()
    for seed in seeds:
        run = Run(seed)
        for _ in range(40):
            run.run_batch()
        seen += run.seen
    assert all(seen[kind] for kind in ("then", "otherwise", "speculated", Done, ErrorOutcome, type(None)))
