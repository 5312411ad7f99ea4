"""The model of client operations: a real group agrees with it, and each wrong result is found."""

from collections import deque
from functools import partial
from random import Random

import pytest

from tests.support.settings import machine_settings
from twisted_kv.simulation.checkers.checkers import MATCHES_MODEL
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.checkers.reference_model import ReferenceModel
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptUsers,
    Configure,
    Done,
    ErrorOutcome,
    Expired,
    Open,
    Operation,
    Read,
    Scan,
    Scanned,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration, shard_of
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.move_commands import PullAnswer, PullRows
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, ReplicatedLimits
from twisted_kv.state_machine.users import User, Users

SHARDS = 2
SMALL_TABLES = machine_settings(sessions_max=3, results_max=2)
KEYS = ("a", "b", "{}c", "{a}d", "{e", "}{f")
VALUE_BYTES_MAX = 40


class Group:
    """A group that owns all shards, and its model.

    Args:
        answers: outcomes to report instead of the real ones, one after another.
    """

    def __init__(self, *answers, sessions_max=3, results_max=2, settings=MACHINE_SETTINGS):
        self.found = []
        self.book = ReferenceModel(lambda checker, text: self.found.append((checker, text)))
        self.book.limits = ReplicatedLimits(sessions_max, results_max)
        self.machine = GroupMachine(1, settings=settings)
        self.index = 0
        self.answers = deque(answers)
        configuration = next_configuration(
            empty_configuration(SHARDS, VALUE_BYTES_MAX), [GroupEntry(1, 1, ("sim:1",))], (1,) * SHARDS
        )
        self.apply(Configure("c", configuration, True))

    def apply(self, command):
        self.index += 1
        return self.machine.apply(self.index, GROUP_COMMANDS.encode(command))

    def write(self, *operations, caller=""):
        write = Write(operations, caller)
        outcomes = self.apply(write)
        self.book.check_write(write, (self.answers.popleft(),) if self.answers else outcomes, self.machine, "g1-1")
        return outcomes

    def open(self, nonce, shards=(0, 1), caller=""):
        opening = Open(shards, nonce, caller)
        outcomes = self.apply(opening)
        self.book.check_open(opening, (self.answers.popleft(),) if self.answers else outcomes, self.machine, "g1-1")
        return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_a_real_group_agrees_with_the_model(seed):
    """Includes retries, late requests, reused sequence numbers, and forgotten and full sessions."""
    random, group, kinds = Random(seed), Group(settings=SMALL_TABLES), set()
    for _ in range(400):
        if random.random() < 0.1:
            group.open(bytes([int(random.random() * 6)]) * 16)
        operations = []
        for _ in range(1 + int(random.random() * 3)):
            verb = "padh"[int(random.random() * 4)]
            key = KEYS[int(random.random() * len(KEYS))]
            value = None if verb == "d" else "xyzä"[int(random.random() * 4)] * int(random.random() * 9)
            if value is not None and random.random() < 0.2:
                value = value.encode()
            sequence = 1 + int(random.random() * 8) + group.index // 40
            floor = max(1, sequence - int(random.random() * 4))
            operations.append(Operation(verb, key, value, int(random.random() * 9), sequence, floor))
        kinds |= {getattr(outcome, "error", type(outcome)) for outcome in group.write(*operations)}
    assert group.found == []
    assert kinds >= {Done, Expired, "BadRequest"}


CALLERS = ("user:bob", "user:eve", "user:root", "admin:al", "")
PREFIXES = ("", "a", "{", "{}", "b", "}")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_real_group_with_users_agrees_with_the_model(seed):
    """Includes changing permissions, sessions of other callers, and the eviction of sessions."""
    random, group, kinds, latest = Random(seed), Group(settings=SMALL_TABLES), set(), 1

    def some(choices):
        return tuple(each for each in choices if random.random() < 0.4)

    for _ in range(400):
        caller = CALLERS[int(random.random() * len(CALLERS))]
        number = random.random()
        if number < 0.1:
            users = [
                User(name, name == "root", some(PREFIXES), some(PREFIXES)) for name in some(("bob", "eve", "root"))
            ]
            group.apply(AdoptUsers("c", Users(group.machine.users.version + 1, tuple(users))))
        elif number < 0.25:
            latest = group.open(bytes([int(random.random() * 3)]) * 16, caller=caller)[0].value
        key = KEYS[int(random.random() * len(KEYS))]
        for query in (Read((key, "a"), caller), Scan(int(number * SHARDS), None, 100, caller)):
            group.book.check_query(query, group.machine.query(query), group.machine, "g1-1")
        verb, sequence = "padh"[int(random.random() * 4)], 1 + int(random.random() * 6) + group.index // 40
        value = None if verb == "d" else "x"
        first = Operation(verb, key, value, latest - int(random.random() * 4), sequence, max(1, sequence - 2))
        second = Operation("p", "b", "y", latest - int(random.random() * 4), sequence + 1, max(1, sequence - 2))
        outcomes = group.write(first, second, caller=caller)
        kinds |= {getattr(outcome, "error", type(outcome)) for outcome in outcomes}
    assert group.found == []
    assert kinds >= {Done, Expired, "NotAuthorized"}


@pytest.mark.parametrize(
    ("query", "answer"),
    [
        (Read(("a",), "user:eve"), (Done("x"),)),
        (Read(("a",), "user:bob"), (ErrorOutcome("NotAuthorized", ""),)),
        (Scan(1, None, 10, "user:eve"), Scanned(("a",), ("x",), True)),
    ],
)
def test_wrong_answers_to_reads_are_detected(query, answer):
    group = Group()
    group.apply(AdoptUsers("c", Users(1, (User("bob", reads=("",)),))))
    group.book.check_query(query, answer, group.machine, "g1-1")
    assert [checker for checker, _ in group.found] == [MATCHES_MODEL]


def test_an_outcome_for_another_caller_is_detected():
    group = Group(Done(1))
    group.open(bytes(16), (0,), "user:bob")
    group.answers.append(Done())
    group.write(WRITE, caller="user:eve")
    assert "expected: Expired" in group.found[0][1]


def test_the_model_finds_the_same_shard_of_a_key():
    """The text between braces counts, unless it is empty or not closed."""
    for key in (*KEYS, "", "{", "}", "{}", "{{a}}", "a{b}c{d}", "{ä}"):
        assert shard_of_key(key, 7) == shard_of(key, 7)


WRITE = Operation("a", "a", "x", 1, 1, 1)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (WrongGroup(1, 2), "Done"),
        (Expired(), "Done"),
        (ErrorOutcome("Overloaded", "full"), "Done"),
        (Done("y"), "Done"),
    ],
)
def test_wrong_outcomes_of_a_write_are_detected(answer, expected):
    group = Group()
    group.open(bytes(16))
    group.answers.append(answer)
    group.write(WRITE)
    assert [checker for checker, _ in group.found] == [MATCHES_MODEL]
    assert f"expected: {expected}" in group.found[0][1]


def test_a_write_without_a_session_is_detected():
    group = Group(Done())
    group.write(WRITE)
    assert "expected: Expired" in group.found[0][1]


def test_a_sequence_number_used_twice_is_detected():
    group = Group()
    group.open(bytes(16))
    group.write(WRITE)
    group.answers.append(Done())
    group.write(Operation("a", "a", "y", 1, 1, 1))
    assert "expected: ErrorOutcome(error='BadRequest'" in group.found[0][1]


def test_a_session_number_given_twice_is_detected():
    """Two Clerks would get each other's results."""
    group = Group()
    group.open(bytes(16), (0,))
    group.answers.append(Done(1))
    group.open(bytes([1]) * 16, (0,))
    assert "expected: Done(value=2)" in group.found[0][1]


@pytest.mark.pure
def test_a_write_without_effect_is_detected(monkeypatch):
    """For example if a first attempt is taken for a retry."""
    group = Group()
    group.open(bytes(16))
    monkeypatch.setattr(group.machine, "query", lambda query: (Done(None),) * len(query.keys))
    group.write(WRITE)
    assert "has Done(value=None) for a, not Entry(key='a', value='x'" in group.found[0][1]


def test_a_write_for_another_group_is_detected():
    group = Group(Done())
    group.machine = GroupMachine(1)
    group.write(WRITE)
    assert "expected: WrongGroup" in group.found[0][1]


def test_reads_and_scans_of_other_groups_are_detected():
    group = Group()
    check = partial(group.book.check_query, machine=group.machine, name="g1-1")
    for query in (Read(("a", "b")), Scan(0, None, 10)):
        check(query, group.machine.query(query))
    check(PullRows(0, 1, BEGINNING, 10, True), PullAnswer("gone"))
    assert group.found == []
    check(Read(("a", "b")), (Done("x"), WrongGroup(1, 2)))
    check(Scan(0, None, 10), WrongGroup(1, 2))
    group.machine = GroupMachine(1)
    group.book.check_query(Scan(0, None, 10), Scanned((), (), True), group.machine, "g1-1")
    assert [checker for checker, _ in group.found] == [MATCHES_MODEL] * 3


def test_text_and_bytes_cannot_be_mixed():
    group = Group()
    group.open(bytes(16))
    group.write(Operation("p", "a", b"x", 1, 1, 1), Operation("a", "a", "y", 1, 2, 1))
    assert group.found == []
    assert group.machine.query(Read(("a",))) == (Done(b"x"),)
