"""The operations on a key, and the checks of requests."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.simulation.checkers import independent_rules
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Operation
from twisted_kv.state_machine.operations import OPERATIONS, check_key, check_operation, fnv1a, size_of
from twisted_kv.state_machine.sessions import request_digest

LIMIT = 12

values = st.one_of(st.text(max_size=6), st.binary(max_size=6))


def execute(old, operation, limit):
    return OPERATIONS[operation.verb].execute(old, operation.value, limit)


NUMBERS = st.sampled_from(["1", "-5", "9" * 12])


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(st.tuples(st.sampled_from([*OPERATIONS]), values, NUMBERS), max_size=12))
def test_operations_equal_the_rules_of_the_simulator(script):
    """These are written separately, and raise for an operation that they do not contain."""
    value = expected = None
    for verb, argument, number in script:
        argument = {"value": argument, "number": number, "nothing": None}[OPERATIONS[verb].argument]
        value, outcome = execute(value, Operation(verb, "k", argument, 1, 1, 1), LIMIT)
        expected, expected_outcome = independent_rules.execute(expected, verb, argument, LIMIT)
        assert (value, type(value)) == (expected, type(expected))
        if isinstance(expected_outcome, ErrorOutcome):
            assert isinstance(outcome, ErrorOutcome) and outcome.error == expected_outcome.error
        else:
            assert outcome == expected_outcome


@pytest.mark.parametrize("verb", OPERATIONS)
def test_the_table_says_what_a_result_reveals(verb):
    rules = OPERATIONS[verb]
    argument = None if rules.argument == "nothing" else "5"
    absent, first, second = [rules.execute(old, argument, LIMIT)[1].value for old in (None, "71", "82")]
    if (first, second) == ("71", "82"):
        assert rules.reveals == "value"
    elif first != second:
        assert rules.reveals == "computed"
    else:
        assert rules.reveals == ("nothing" if absent == first else "existence")


def test_put_hash_chain_item_49():
    """The value is the decimal FNV-1a of old value and argument; a missing key counts as ""."""
    first, outcome = execute(None, Operation("h", "k", "foobar", 1, 1, 1), 100)
    assert (first, outcome) == (str(0xBF9CF968), Done(""))
    second, outcome = execute(first, Operation("h", "k", "é", 1, 2, 1), 100)
    assert outcome == Done(first)
    assert second == str(fnv1a(first.encode() + "é".encode()))


def test_a_refused_append_returns_the_old_value():
    for old, argument, error in (("é" * 5, "abc", "ValueTooLarge"), ("a", b"a", "WrongType"), (b"a", "a", "WrongType")):
        value, outcome = execute(old, Operation("a", "k", argument, 1, 1, 1), LIMIT)
        assert value is old
        assert isinstance(outcome, ErrorOutcome) and outcome.error == error
    assert execute("é" * 5, Operation("a", "k", "ab", 1, 1, 1), LIMIT) == ("é" * 5 + "ab", Done())


@given(st.text(max_size=9))
def test_sizes_are_measured_in_utf8(text):
    assert size_of(text) == len(text.encode()) == size_of(text.encode())


@pytest.mark.parametrize(
    ("key", "error"),
    [
        ("", "KeyTooLong"),
        ("k" * (KEY_BYTES_MAX + 1), "KeyTooLong"),
        ("é" * (KEY_BYTES_MAX // 2) + "x", "KeyTooLong"),
        ("a\ud800", "WrongType"),
        (b"bytes", "WrongType"),
        (7, "WrongType"),
    ],
)
def test_invalid_keys_are_refused(key, error):
    refused = check_key(key)
    assert refused is not None and refused.error == error
    assert check_operation(Operation("p", key, "v", 1, 1, 1), LIMIT) == refused


def test_keys_and_values_of_maximum_size_are_accepted():
    assert check_key("k") is None
    assert check_key("é" * (KEY_BYTES_MAX // 2)) is None
    for value in ("é" * (LIMIT // 2), b"x" * LIMIT, "", b""):
        assert check_operation(Operation("a", "k", value, 1, 1, 1), LIMIT) is None
    assert check_operation(Operation("d", "k", None, 1, 9, 9), LIMIT) is None


@pytest.mark.parametrize(
    ("verb", "value", "numbers", "error"),
    [
        ("p", "x" * (LIMIT + 1), (1, 1, 1), "ValueTooLarge"),
        ("h", b"x" * (LIMIT + 1), (1, 1, 1), "ValueTooLarge"),
        ("a", "é" * 7, (1, 1, 1), "ValueTooLarge"),
        ("p", None, (1, 1, 1), "WrongType"),
        ("p", 7, (1, 1, 1), "WrongType"),
        ("p", ["x"], (1, 1, 1), "WrongType"),
        ("p", "\udfff", (1, 1, 1), "WrongType"),
        ("d", "x", (1, 1, 1), "WrongType"),
        ("x", "x", (1, 1, 1), "BadRequest"),
        ("p", "x", (-1, 1, 1), "BadRequest"),
        ("p", "x", (1, 0, 0), "BadRequest"),
        ("p", "x", (1, 1, 0), "BadRequest"),
        ("p", "x", (1, 1, 2), "BadRequest"),
        ("p", "x", (1, 2**63, 1), "BadRequest"),
        ("p", "x", (1, True, 1), "BadRequest"),
        ("p", "x", ("1", 1, 1), "BadRequest"),
    ],
)
def test_invalid_operations_are_refused(verb, value, numbers, error):
    refused = check_operation(Operation(verb, "k", value, *numbers), LIMIT)
    assert refused is not None and refused.error == error


def test_a_refused_value_is_named_as_python_does():
    refused = check_operation(Operation("p", "k", None, 1, 1, 1), LIMIT)
    assert refused == ErrorOutcome("WrongType", "a value is text or bytes, not None")


def test_different_requests_have_different_digests():
    """The digest includes verb, key, value and its type, but not sequence and floor."""
    asked = [
        ("p", "ab", "c"),
        ("p", "a", "bc"),
        ("p", "abc", ""),
        ("p", "ab", b"c"),
        ("p", "abc", b""),
        ("a", "ab", "c"),
        ("h", "ab", "c"),
        ("d", "ab", None),
        ("d", "abc", None),
    ]
    digests = {request_digest(Operation(verb, key, value, 1, 1, 1)) for verb, key, value in asked}
    assert len(digests) == len(asked)
    assert request_digest(Operation("p", "k", "v", 1, 5, 1)) == request_digest(Operation("p", "k", "v", 1, 5, 4))
