"""The linearizability checker: known violations, and a comparison with trying every order."""

from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.simulation.checkers.history import CallHistory, RecordedCall
from twisted_kv.simulation.checkers.linearizability import (
    Verdict,
    check_key,
    findings,
    fnv1a,
    step,
    without_unobserved_writes,
)

UNKNOWN = object()


def calls(*operations):
    """Return calls from (client, verb, argument, invoked, returned, result). ``returned`` None: the outcome is
    unknown."""
    calls_made = []
    for client, verb, argument, invoked, returned, result in sorted(operations, key=lambda one: one[3]):
        call = RecordedCall(client, verb, "k", argument, invoked, float(invoked))
        if returned is not None:
            call.returned, call.result = returned, result
        calls_made.append(call)
    return calls_made


def verdict(*operations):
    return check_key("k", calls(*operations)).verdict


def test_an_unknown_operation_is_an_error():
    with pytest.raises(AssertionError, match="swap"):
        verdict(("x", "swap", "a", 1, 2, None))


def test_concurrent_writes_may_take_effect_in_any_order():
    for seen in ("ab", "ba"):
        assert (
            verdict(
                ("x", "append", "a", 1, 5, None),
                ("y", "append", "b", 2, 6, None),
                ("x", "get", None, 7, 8, seen),
            )
            is Verdict.OK
        )


VIOLATIONS = {
    "stale read": [
        ("x", "put", "a", 1, 2, None),
        ("x", "put", "b", 3, 4, None),
        ("y", "get", None, 5, 6, "a"),
    ],
    "stale read of an appended key": [
        ("x", "append", "a.", 1, 2, None),
        ("x", "append", "b.", 3, 4, None),
        ("y", "get", None, 5, 6, "a."),
    ],
    "read that goes back": [
        ("x", "append", "a.", 1, 9, None),
        ("y", "get", None, 2, 3, "a."),
        ("z", "get", None, 4, 5, None),
    ],
    "lost write": [
        ("x", "append", "a.", 1, 2, None),
        ("y", "append", "b.", 3, 4, None),
        ("y", "get", None, 5, 6, "b."),
    ],
    "double append": [
        ("x", "append", "a.", 1, 2, None),
        ("y", "get", None, 3, 4, "a.a."),
    ],
    "double append of unknown outcome": [
        ("x", "append", "a.", 1, None, None),
        ("y", "get", None, 3, 4, "a.a."),
    ],
    "split histories": [
        ("x", "append", "a.", 1, 9, None),
        ("y", "append", "b.", 2, 10, None),
        ("x", "get", None, 11, 12, "a.b."),
        ("y", "get", None, 13, 14, "b.a."),
    ],
    "value from nowhere": [("x", "get", None, 1, 2, "a")],
    "delete that finds what was deleted": [
        ("x", "put", "a", 1, 2, None),
        ("x", "delete", None, 3, 4, True),
        ("y", "delete", None, 5, 6, True),
    ],
    "hash chain broken": [
        ("x", "put_hash", "a", 1, 2, ""),
        ("y", "put_hash", "b", 3, 4, ""),
    ],
    "refused write that came true later than a read denied it": [
        ("x", "put", "a", 1, 2, None),
        ("x", "put", "b", 3, None, None),
        ("y", "get", None, 5, 6, "b"),
        ("y", "get", None, 7, 8, "a"),
    ],
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_each_violation_is_detected(name):
    finding = check_key("k", calls(*VIOLATIONS[name]))
    assert finding.verdict is Verdict.VIOLATION
    assert finding.reason


def test_unknown_outcome_may_take_effect_late_or_never():
    write = ("x", "put", "a", 1, None, None)
    before = ("y", "get", None, 5, 6, None)
    assert verdict(write, before, ("y", "get", None, 7, 8, "a")) is Verdict.OK
    assert verdict(write, before) is Verdict.OK
    assert verdict(write, ("y", "delete", None, 7, 8, True)) is Verdict.OK


def test_an_unknown_write_is_left_out_only_if_it_was_not_observed():
    """The result of a delete, and a hash of unknown outcome, depend on writes without containing them."""
    unseen = ("x", "put", "a.", 1, None, None)
    read = ("y", "get", None, 3, 4, "b.")
    assert len(without_unobserved_writes(calls(unseen, read))) == 1
    assert len(without_unobserved_writes(calls(unseen, ("y", "get", None, 3, 4, "ba.")))) == 2
    assert len(without_unobserved_writes(calls(unseen, ("y", "delete", None, 3, 4, True)))) == 2
    assert len(without_unobserved_writes(calls(unseen, ("y", "put_hash", "c", 3, None, None)))) == 2


def test_many_unobserved_writes_cost_nothing():
    operations = [("x", "append", f"<{i}>", i, None, None) for i in range(200)]
    operations += [("y", "append", f"[{i}]", 1000 + 2 * i, 1001 + 2 * i, None) for i in range(100)]
    operations.append(("z", "get", None, 5000, 5001, "".join(f"[{i}]" for i in range(100))))
    finding = check_key("k", calls(*operations))
    assert finding.verdict is Verdict.OK
    assert finding.steps <= 101


def test_a_search_beyond_the_limit_is_reported_as_undecided():
    operations = [(f"c{i}", "put", f"{i}", i + 1, 100 + i, None) for i in range(16)]
    operations.append(("z", "get", None, 500, 501, "no such value"))
    finding = check_key("k", calls(*operations), steps_max=1000)
    assert finding.verdict is Verdict.UNDECIDED
    history = CallHistory()
    calls_made = [history.begin(f"c{i}", "put", "k", str(i), 0.0) for i in range(16)]
    for call in calls_made:
        history.succeeded(call, None)
    history.succeeded(history.begin("z", "get", "k", None, 0.0), "no such value")
    assert [found.verdict for found in findings(history, steps_max=1000)] == [Verdict.UNDECIDED]


def test_a_long_history_of_overlapping_appends_is_checked_quickly():
    value, operations = "", []
    for i in range(400):
        operations.append((f"c{i % 5}", "append", f"({i})", 10 * i + 1, 10 * i + 35, None))
        value += f"({i})"
        if i % 7 == 0:
            operations.append(("r", "get", None, 10 * i + 36, 10 * i + 37, "".join(f"({j})" for j in range(i + 1))))
    assert check_key("k", calls(*operations)).verdict is Verdict.OK
    assert check_key("k", calls(*operations)).steps < 20_000


def test_orders_of_unobserved_writes_are_tried_once():
    """The delete keeps these writes from being left out; values that no client observed are treated as one."""
    operations = [(f"c{i}", "append", f"<{i}>", i, None, None) for i in range(12)]
    operations += [("y", "put", f"[{i}]", 100 + 2 * i, 101 + 2 * i, None) for i in range(20)]
    operations += [("y", "delete", None, 200, 201, True), ("y", "get", None, 202, 203, "impossible")]
    assert check_key("k", calls(*operations)).verdict is Verdict.VIOLATION


def test_fnv1a_matches_the_published_test_vectors():
    assert fnv1a(b"a") == str(0xE40C292C)
    assert fnv1a(b"foobar") == str(0xBF9CF968)


def brute_force(calls_made):
    """Whether some order of the known calls and any of the unknown ones explains the results."""
    known = [call for call in calls_made if call.known]
    unknown = [call for call in calls_made if not call.known and call.verb != "get"]
    for chosen in range(1 << len(unknown)):
        candidates = known + [call for i, call in enumerate(unknown) if chosen >> i & 1]
        if any(_explains(order) for order in permutations(candidates)):
            return True
    return False


def _explains(order):
    value = None
    for place, call in enumerate(order):
        if any(later.returned < call.invoked for later in order[place + 1 :]):
            return False
        fits, value = step(value, call)
        if not fits:
            return False
    return True


@st.composite
def small_histories(draw):
    """Generate up to six calls, with results that a register could mostly have returned."""
    values = [None, "", "a", "b", "ab", "ba", "aa", fnv1a(b"a"), fnv1a(b"ab")]
    calls_made = []
    count = draw(st.integers(1, 6))
    moments = draw(st.permutations(range(2 * count)))
    for i in range(count):
        invoked, returned = sorted(moments[2 * i : 2 * i + 2])
        verb = draw(st.sampled_from(["get", "get", "append", "append", "put", "delete", "put_hash"]))
        argument = None if verb in ("get", "delete") else draw(st.sampled_from(["a", "b", "c"]))
        call = RecordedCall(f"c{i}", verb, "k", argument, invoked, 0.0)
        if draw(st.integers(0, 3)):
            call.returned = returned
            if verb == "get":
                call.result = draw(st.sampled_from(values))
            elif verb == "delete":
                call.result = draw(st.booleans())
            elif verb == "put_hash":
                call.result = draw(st.sampled_from(values[1:]))
        calls_made.append(call)
    return sorted(calls_made, key=lambda call: call.invoked)


@pytest.mark.slow
@settings(max_examples=600, deadline=None)
@given(small_histories())
def test_the_search_agrees_with_trying_every_order(calls_made):
    assert (check_key("k", calls_made).verdict is Verdict.OK) == brute_force(calls_made)


@pytest.mark.parametrize(("seen", "is_right"), [("a", True), ("ab", True), (None, False), ("b", False)])
def test_only_lost_writes_may_be_missing_after_a_loss(seen, is_right):
    history = CallHistory()
    for argument in ("a", "b"):
        history.succeeded(history.begin("x", "append", "k", argument, 0.0), None)
    history.succeeded(history.begin("x", "get", "k", None, 0.0), "ab")
    history.lose(lambda key: True, lambda call: call.argument == "b")
    history.succeeded(history.begin("x", "get", "k", None, 1.0), seen)
    assert (findings(history) == []) == is_right


def test_the_calls_before_a_loss_are_checked_too():
    history = CallHistory()
    history.succeeded(history.begin("x", "put", "k", "a", 0.0), None)
    history.succeeded(history.begin("x", "get", "k", None, 0.0), "b")
    history.lose(lambda key: True, lambda call: True)
    assert [finding.key for finding in findings(history)] == ["k until 4"]
