"""The model of the keys of a shard, and the state machine, agree on random operations, transactions and leases."""

from random import Random
from typing import Any

import pytest

from twisted_kv.simulation.checkers.model_keys import ModelKeys
from twisted_kv.simulation.world.world import chance, one_of
from twisted_kv.state_machine.commands import ErrorOutcome, Operation
from twisted_kv.state_machine.keys.leases import LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.operations import OPERATIONS
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step, Transaction

LIMIT = 20
NAMES = ("a", "ab", "b", "é")
ENDS = ("", "ab", "b", "z", "é", "ê")
TEXTS = ("", "1", "-7", "9" * 19, "x", "007")
NUMBERS = ("1", "-5", "9" * 18)
LEASES = (1, 2, 3)
CALLERS = ("", "", "", "user:eve")
TTLS = (0, 0, 5, 20)


def draw_write(random: Random) -> Step:
    """Return a step that is also an operation of its own."""
    key = one_of(random, NAMES)
    verb = one_of(random, ("p", *OPERATIONS))
    match OPERATIONS[verb].argument:
        case "nothing":
            return Step(verb, key)
        case "number":
            return Step(verb, key, one_of(random, NUMBERS))
    if chance(random, 0.2):
        return Step(verb, key, None, one_of(random, (b"", b"1")))
    return Step(verb, key, one_of(random, TEXTS))


def draw_step(random: Random, depth: int) -> Step:
    key, end, tells_old = one_of(random, NAMES), one_of(random, ENDS), chance(random, 0.3)
    match int(random.random() * 10):
        case 0:
            return Step("g", key)
        case 1:
            limit, lacks_values = one_of(random, (None, 0, 1, 5)), chance(random, 0.3)
            return Step("g", key, end=end, keys_max=limit, lacks_values=lacks_values)
        case 2:
            return Step("d", key, end=end, tells_old=tells_old)
        case 3:
            return Step("d", key, tells_old=tells_old)
        case 4 if chance(random, 0.5):
            return Step("p", key, "k", tells_old=tells_old, keeps_end=True)
        case 4:
            return Step("p", key, "t", ttl_ms=one_of(random, TTLS), tells_old=tells_old)
        case 5:
            return Step("p", key, "l", lease=one_of(random, LEASES), tells_old=tells_old)
        case 6:
            return Step("q", key, lease=one_of(random, (0, *LEASES)))
        case 7 if depth:
            return Step("t", key, steps=draw_transaction(random, depth - 1))
    return draw_write(random)


def draw_condition(random: Random) -> Condition:
    key, end, relation = one_of(random, NAMES), one_of(random, (None, *ENDS)), one_of(random, ("=", "!=", "<", ">"))
    if chance(random, 0.3):
        if chance(random, 0.3):
            return Condition(key, "bytes", relation, 0, None, one_of(random, TEXTS).encode(), end=end)
        return Condition(key, "value", relation, 0, one_of(random, TEXTS), end=end)
    fact: Any = one_of(random, ("revision", "created", "version", "lease"))
    return Condition(key, fact, relation, int(random.random() * 7), end=end)


def draw_transaction(random: Random, depth: int = 1) -> Transaction:
    when = tuple([draw_condition(random) for _ in range(one_of(random, (0, 0, 1, 2)))])
    then, otherwise = (tuple([draw_step(random, depth) for _ in range(one_of(random, (1, 2, 4)))]) for _ in range(2))
    return Transaction(when, then, otherwise)


def draw_lease_change(random: Random) -> LeaseChange:
    action: Any = one_of(random, ("grant", "grant", "renew", "revoke"))
    return LeaseChange(action, one_of(random, LEASES), one_of(random, (5, 40)))


def operation_of(part: Any, sequence: int) -> Operation:
    if isinstance(part, Transaction):
        return Operation("t", "a", TRANSACTIONS.encode(part), 1, sequence, sequence)
    if isinstance(part, LeaseChange):
        return Operation("l", "a", LEASE_CHANGES.encode(part), 1, sequence, sequence)
    return Operation(part.verb, part.key, part.argument, 1, sequence, sequence)


class Both:
    """A shard and its model, with one session for each caller."""

    def __init__(self) -> None:
        self.shard, self.model = Shard(), ModelKeys()
        self.sessions = {caller: self.shard.sessions.open(b"n" * 16, caller) for caller in ("", "user:eve")}
        self.sequence = self.now = 0

    def start(self) -> None:
        finish(self.shard.keep_history(True))
        self.model.start_history()

    def execute(self, part: Any, caller: str = "") -> None:
        self.sequence += 1
        operation = operation_of(part, self.sequence)
        facts = operation.verb, operation.key, operation.value, self.sessions[caller], self.sequence, self.sequence
        outcome = finish(self.shard.execute(Operation(*facts), LIMIT, caller=caller))
        expected = self.model.execute(operation.verb, operation.key, operation.value, LIMIT, caller)
        if isinstance(expected, ErrorOutcome):
            assert isinstance(outcome, ErrorOutcome) and outcome.error == expected.error
        else:
            assert outcome == expected

    def wait(self, milliseconds: int) -> None:
        self.now += milliseconds
        finish(self.shard.advance_clock(self.now))
        self.model.advance_clock(self.now)

    def compare(self) -> None:
        for key in NAMES:
            assert self.shard.keys.entry(key) == self.model.entry(key)
        assert self.shard.keys.revision == self.model.revision


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_both_answer_alike(seed: int) -> None:
    """Some operations come before there are revisions."""
    random, both = Random(seed), Both()
    for _ in range(int(4 * random.random())):
        both.execute(draw_write(random))
    both.start()
    for _ in range(60):
        drawn = random.random()
        if drawn < 0.15:
            both.wait(int(20 * random.random()))
        else:
            draw = draw_write if drawn < 0.4 else draw_lease_change if drawn < 0.6 else draw_transaction
            both.execute(draw(random), one_of(random, CALLERS))
        both.compare()
    history = both.shard.keys.history
    first = history.beginning + 1
    changes = [(revision, change.key) for revision, change in history.after(first, "")]
    assert changes == [change.place for change in both.model.history.between((first, ""), (1 << 60, ""))]
