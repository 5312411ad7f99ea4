"""The checkers' own rules for shards and rights agree with those of the servers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.simulation.checkers.independent_rules import (
    ENDS_TTL,
    RIGHTS,
    execute,
    has_all_permissions,
    is_permitted,
    parts_of,
    shard_of_key,
)
from twisted_kv.state_machine.commands import Operation
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.keys.permissions import keys_read
from twisted_kv.state_machine.operations import OPERATIONS
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step, Transaction
from twisted_kv.state_machine.users import User, Users

KEYS = st.text("ab/{}", max_size=5)
PREFIXES = st.lists(st.text("ab/", min_size=1, max_size=2), max_size=2).map(tuple)
USERS = st.lists(st.builds(User, st.sampled_from(["bob", "eve"]), reads=PREFIXES, writes=PREFIXES), max_size=2).map(
    lambda users: Users(1, tuple({user.name: user for user in users}.values()))
)


@given(KEYS, st.integers(1, 9))
def test_shards_agree(key: str, shards: int) -> None:
    assert shard_of_key(key, shards) == shard_of(key, shards)


@pytest.mark.slow
@given(USERS, st.sampled_from(["user:bob", "user:eve", "user:none", "admin:bob", ""]), KEYS)
def test_rights_for_single_keys_agree(users: Users, caller: str, key: str) -> None:
    assert is_permitted(users, caller, "r", key) == users.may_read(caller, key)
    assert is_permitted(users, caller, "p", key) == users.may_write(caller, key)
    assert has_all_permissions(users, caller) == users.has_all_permissions(caller)


@pytest.mark.slow
@given(USERS, KEYS, KEYS)
def test_a_permitted_range_contains_no_forbidden_key(users: Users, start: str, end: str) -> None:
    if start < end and is_permitted(users, "user:bob", "r", start, end):
        within = [key for key in (start, start + "a", start + "}", end[:-1]) if start <= key < end]
        assert all(users.may_read("user:bob", key) for key in within)


@pytest.mark.slow
@given(USERS, KEYS.filter(bool), KEYS)
def test_rights_for_ranges_agree(users: Users, start: str, end: str) -> None:
    """Servers decide by the longest prefix that all keys of a range have."""
    expected = users.may_read("user:bob", common_prefix(start, end))
    assert is_permitted(users, "user:bob", "r", start, end) == expected


def test_rights_for_every_operation_agree() -> None:
    """A user needs the right to read if the result tells more of the old value than whether it existed."""
    for verb, rules in OPERATIONS.items():
        told = [*keys_read(Operation(verb, "k", "1", 1, 1, 1))]
        assert told == (["k"] if "r" in RIGHTS[verb] else []), verb
        assert "w" in RIGHTS[verb]
        assert rules.ends_ttl == (verb in ENDS_TTL)


def test_an_unknown_operation_is_an_error() -> None:
    with pytest.raises(KeyError):
        is_permitted(Users(), "", "?", "k")
    with pytest.raises(AssertionError, match="do not contain the operation '\\?'"):
        execute(None, "?", "", 1)


def test_the_parts_of_an_operation() -> None:
    inner = Transaction((), (Step("d", "d", end="e"), Step("p", "f", "", tells_old=True), Step("q", "a", lease=1)))
    steps = (Step("p", "b", "1"), Step("t", "b", steps=inner))
    transaction = Transaction((Condition("a", "version", "=", 1),), steps, (Step("g", "c"),))
    operation = Operation("t", "a", TRANSACTIONS.encode(transaction), 1, 1, 1)
    expected = [("r", "a", None), ("p", "b", None), ("d", "d", "e"), ("h", "f", None), ("r", "c", None)]
    assert [*parts_of(operation)] == expected
    assert [*parts_of(Operation("i", "n", "1", 1, 1, 1))] == [("i", "n", None)]
