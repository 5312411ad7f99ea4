"""Client sessions: each write is executed once, also with many in flight, after a restart and after a move."""

from collections import OrderedDict
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Expired, WrongGroup
from twisted_kv.state_machine.sessions import COUNTER_ROW, Sessions, describe_row
from twisted_kv.state_machine.settings import MACHINE_SETTINGS

NONCE = b"n" * 16
DIGEST = 7


def execute(sessions: Sessions, number: int, sequence: int, value: Any = None, floor: int = 0) -> Done:
    assert sessions.recall(number, sequence, floor, DIGEST) is None
    sessions.record(number, sequence, DIGEST, Done(value))
    return Done(value)


def reloaded(sessions: Sessions, **limits: int) -> Sessions:
    copy = Sessions(**limits)
    for name, value in sessions.rows():
        copy.load(name, value)
    return copy


def test_the_same_nonce_opens_the_same_session() -> None:
    sessions = Sessions()
    number = sessions.open(NONCE)
    assert sessions.open(b"other") != number
    assert sessions.open(NONCE) == number
    assert len(sessions) == 2


def test_closing_a_session_deletes_its_results() -> None:
    """A late copy of a write in it is refused. Other sessions stay, and the next checkpoint deletes its rows."""
    sessions = Sessions()
    number, other = sessions.open(NONCE), sessions.open(b"other")
    execute(sessions, number, 1, "x" * (MACHINE_SETTINGS.replicated.inline_bytes + 1))
    assert len(dict(sessions.take_changes())) == 4
    assert (sessions.close(number), sessions.close(number), sessions.close(99)) == (True, False, False)
    assert sessions.recall(number, 2, 1, DIGEST) == Expired()
    assert len(sessions) == 1 and sessions.recall(other, 1, 1, DIGEST) is None
    assert sorted(value is None for value in dict(sessions.take_changes()).values()) == [False, False, True, True]
    assert sessions.open(NONCE) not in (number, other), "its number is not used again"
    assert reloaded(sessions).digest() == sessions.digest()


def test_a_retry_gets_the_stored_result() -> None:
    sessions = Sessions()
    number = sessions.open(NONCE)
    execute(sessions, number, 1, "old")
    execute(sessions, number, 3, b"older")
    assert sessions.recall(number, 1, 0, DIGEST) == Done("old")
    assert sessions.recall(number, 3, 0, DIGEST) == Done(b"older")
    assert sessions.recall(number, 2, 0, DIGEST) is None, "not executed yet, though a later one was"


def test_refusals_are_stored() -> None:
    """An append that was refused must not succeed in a retry."""
    sessions = Sessions()
    number = sessions.open(NONCE)
    refused = ErrorOutcome("ValueTooLarge", "3 MiB")
    assert sessions.recall(number, 1, 0, DIGEST) is None
    sessions.record(number, 1, DIGEST, refused)
    assert reloaded(sessions).recall(number, 1, 0, DIGEST) == refused


def test_writes_in_an_unknown_session_are_not_executed() -> None:
    assert Sessions().recall(1, 1, 0, DIGEST) == Expired()


def test_another_request_with_a_used_sequence_is_an_error() -> None:
    """The first result stays."""
    sessions = Sessions()
    number = sessions.open(NONCE)
    execute(sessions, number, 1, "first")
    answer = sessions.recall(number, 1, 0, DIGEST + 1)
    assert isinstance(answer, ErrorOutcome) and answer.error == "BadRequest"
    assert sessions.recall(number, 1, 0, DIGEST) == Done("first")


def test_a_late_retry_is_refused() -> None:
    """Below the floor, and after the session was evicted."""
    sessions = Sessions(sessions_max=1)
    number = sessions.open(NONCE)
    execute(sessions, number, 1)
    execute(sessions, number, 2, floor=2)
    assert sessions.recall(number, 1, 0, DIGEST) == Expired(), "the floor never decreases"
    assert sessions.recall(number, 2, 0, DIGEST) == Done(None)
    sessions.open(b"another")
    assert sessions.recall(number, 2, 0, DIGEST) == Expired()
    assert sessions.open(NONCE) != number, "a number is never used twice"


def test_a_write_below_its_own_floor_is_refused() -> None:
    sessions = Sessions()
    number = sessions.open(NONCE)
    assert sessions.recall(number, 4, 5, DIGEST) == Expired()


@pytest.mark.parametrize("outcome", [WrongGroup(3, 100), Expired()])
def test_outcomes_of_unexecuted_writes_are_not_stored(outcome: Any) -> None:
    """Otherwise the retry would not be executed by the new owner."""
    sessions = Sessions()
    number = sessions.open(NONCE)
    with pytest.raises(AssertionError):
        sessions.record(number, 1, DIGEST, outcome)


def test_the_least_recently_used_session_is_evicted() -> None:
    """Writes and repeated opens count as uses."""
    sessions = Sessions(sessions_max=3)
    a, b, c = (sessions.open(nonce) for nonce in (b"a", b"b", b"c"))
    execute(sessions, a, 1)
    sessions.open(b"b")
    sessions.open(b"d")
    assert sessions.recall(c, 1, 0, DIGEST) == Expired()
    sessions.open(b"e")
    assert sessions.recall(a, 1, 0, DIGEST) == Expired()
    assert sessions.recall(b, 1, 0, DIGEST) is None


def test_too_many_stored_results_are_refused_except_for_the_lowest_sequence() -> None:
    """The lowest sequence is always accepted, since only it can move the floor."""
    sessions = Sessions(results_max=2)
    number = sessions.open(NONCE)
    execute(sessions, number, 2, floor=1)
    execute(sessions, number, 3, floor=1)
    answer = sessions.recall(number, 4, 1, DIGEST)
    assert isinstance(answer, ErrorOutcome) and answer.error == "Overloaded"
    assert sessions.recall(number, 2, 1, DIGEST) == Done(None), "a retry needs no space"
    execute(sessions, number, 1, floor=1)
    execute(sessions, number, 4, floor=4)
    execute(sessions, number, 5, floor=4)  # results below the floor take no space


@pytest.mark.parametrize("value", ["x" * 60, b"x" * 60, "é" * 30])
def test_the_size_of_stored_results_is_limited(value: str | bytes) -> None:
    sessions = Sessions(result_bytes_max=100)
    number = sessions.open(NONCE)
    assert sessions.has_room_for(number, 100) and not sessions.has_room_for(number, 101)
    assert not sessions.has_room_for(number + 1, 0), "unknown session"
    execute(sessions, number, 1, value, floor=1)
    assert sessions.has_room_for(number, 40) and not sessions.has_room_for(number, 41)
    assert reloaded(sessions, result_bytes_max=100).has_room_for(number, 40)
    assert not reloaded(sessions, result_bytes_max=100).has_room_for(number, 41)
    execute(sessions, number, 2, b"y" * 40, floor=1)
    answer = sessions.recall(number, 3, 1, DIGEST)
    assert isinstance(answer, ErrorOutcome) and answer.error == "Overloaded"
    assert sessions.recall(number, 3, 3, DIGEST) is None, "raising the floor frees space"
    assert sessions.has_room_for(number, 100)


def test_sessions_with_large_results_are_evicted() -> None:
    """A client that disappears never moves its floor."""
    sessions = Sessions(result_bytes_max=100)
    numbers = []
    for client in range(6):
        numbers.append(sessions.open(bytes([client])))
        execute(sessions, numbers[-1], 1, "x" * 90)
    known = [sessions.recall(number, 1, 0, DIGEST) == Done("x" * 90) for number in numbers]
    assert known == [False, False, True, True, True, True]


LARGE = "l" * (MACHINE_SETTINGS.replicated.inline_bytes + 1)
OUTCOMES = st.one_of(
    st.sampled_from([Done(None), Done(True), Done(False), Done(LARGE), Done(LARGE.encode()), Done(41)]),
    st.builds(Done, st.text(max_size=8)),
    st.builds(Done, st.binary(max_size=8)),
    st.builds(ErrorOutcome, st.just("WrongType"), st.text(max_size=8)),
)


@pytest.mark.slow
@given(st.lists(OUTCOMES, max_size=20))
@settings(max_examples=60, deadline=None)
def test_stored_results_keep_their_types(outcomes: list[Done | ErrorOutcome]) -> None:
    sessions = Sessions()
    number = sessions.open(NONCE)
    for sequence, outcome in enumerate(outcomes, 1):
        assert sessions.recall(number, sequence, 0, DIGEST) is None
        sessions.record(number, sequence, DIGEST, outcome)
    copy = reloaded(sessions)
    assert copy.digest() == sessions.digest()
    assert [*copy.rows()] == [*sessions.rows()]
    assert [name for name, _ in copy.rows()] == sorted(name for name, _ in copy.rows())
    for sequence, outcome in enumerate(outcomes, 1):
        answer = copy.recall(number, sequence, 0, DIGEST)
        assert answer == outcome
        if isinstance(outcome, Done):
            assert isinstance(answer, Done) and type(answer.value) is type(outcome.value)


def test_large_results_have_their_own_rows() -> None:
    """They are deleted when the floor passes them."""
    sessions = Sessions()
    number = sessions.open(NONCE)
    execute(sessions, number, 1, LARGE)
    execute(sessions, number, 2, LARGE)
    sizes = {name: len(value) for name, value in sessions.take_changes().items() if value is not None}
    assert len(sizes) == 4 and max(sizes.values()) < len(LARGE) + 100
    assert sessions.recall(number, 3, 2, DIGEST) is None
    deleted = [name for name, value in sessions.take_changes().items() if value is None]
    assert deleted == [name for name in sizes if name.endswith(".0000000000000001")]
    assert [*sessions.take_changes()] == []


def test_a_checkpoint_between_recall_and_record_loses_nothing() -> None:
    sessions = Sessions()
    number = sessions.open(NONCE)
    assert sessions.recall(number, 1, 0, DIGEST) is None
    store = dict(sessions.take_changes())
    sessions.record(number, 1, DIGEST, Done("late"))
    store.update(sessions.take_changes())
    assert store == dict(sessions.rows())


def test_taken_changes_do_not_change_later() -> None:
    """A checkpoint writes the state of one log index, also when others are applied while it is written."""
    sessions = Sessions()
    number = sessions.open(NONCE)
    execute(sessions, number, 1, "before")
    taken = sessions.take_changes()
    execute(sessions, number, 2, "after")
    copy = Sessions()
    for name, value in taken.items():
        assert value is not None
        copy.load(name, value)
    assert copy.recall(number, 1, 0, DIGEST) == Done("before")
    assert copy.recall(number, 2, 0, DIGEST) is None


def test_changed_rows_are_returned_once() -> None:
    sessions = Sessions()
    sessions.open(NONCE)
    assert [name for name, _ in sessions.take_changes().items()] == ["0000000000000001", COUNTER_ROW]
    assert [*sessions.take_changes()] == []
    assert sessions.recall(99, 1, 0, DIGEST) == Expired()
    assert [*sessions.take_changes()] == [], "an unknown session changes nothing"


def test_damaged_rows_are_malformed() -> None:
    sessions = Sessions()
    number = sessions.open(NONCE)
    execute(sessions, number, 1, LARGE)
    for name, value in sessions.rows():
        assert isinstance(value, bytes)
        with pytest.raises(Malformed):
            reloaded(sessions).load(name, value[:-1] + bytes([value[-1] ^ 1]))
    orphan = next((name, value) for name, value in sessions.rows() if "." in name)
    with pytest.raises(Malformed):
        Sessions().load(*orphan)


class SessionsComparison(RuleBasedStateMachine):
    """Compares the sessions with a simple model, with checkpoints and restarts at any time."""

    def __init__(self) -> None:
        super().__init__()
        self.sessions = Sessions(sessions_max=3, results_max=4, result_bytes_max=3000)
        self.store: dict[str, Any] = {}
        self.used: OrderedDict[int, bytes] = OrderedDict()
        self.floors: dict[int, int] = {}
        self.results: dict[tuple[int, int], tuple[int, Done]] = {}
        self.opened = 0

    @rule(nonce=st.integers(0, 5))
    def open(self, nonce: int) -> None:
        body = bytes([nonce])
        number = next((number for number, known in self.used.items() if known == body), None)
        if number is None:
            self.opened += 1
            number = self.opened
            self.used[number] = body
            self.floors[number] = 0
        self.used.move_to_end(number)
        if len(self.used) > 3:
            evicted, _ = self.used.popitem(last=False)
            self.results = {key: result for key, result in self.results.items() if key[0] != evicted}
        assert self.sessions.open(body) == number

    @rule(
        back=st.integers(0, 4),
        sequence=st.integers(1, 12),
        floor=st.integers(0, 10),
        digest=st.integers(1, 2),
        value=st.sampled_from([None, True, "v", b"v", LARGE]),
    )
    def write(self, back: int, sequence: int, floor: int, digest: int, value: Any) -> None:
        number = self.opened - back
        answer = self.sessions.recall(number, sequence, floor, digest)
        if number not in self.used:
            assert answer == Expired()
            return
        self.used.move_to_end(number)
        self.floors[number] = max(self.floors[number], floor)
        self.results = {
            key: result for key, result in self.results.items() if key[0] != number or key[1] >= self.floors[number]
        }
        held = [result for key, result in self.results.items() if key[0] == number]
        held_bytes = sum(len(done.value) for _, done in held if isinstance(done.value, str | bytes))
        if sequence < self.floors[number]:
            assert answer == Expired()
        elif (number, sequence) in self.results:
            first, outcome = self.results[number, sequence]
            assert answer == outcome if first == digest else isinstance(answer, ErrorOutcome)
        elif len(held) >= 4 and sequence > self.floors[number]:
            assert isinstance(answer, ErrorOutcome) and answer.error == "Overloaded"
        else:
            assert answer is None
            size = len(value) if isinstance(value, str | bytes) else 0
            assert self.sessions.has_room_for(number, size) == (held_bytes + size <= 3000)
            if held_bytes + size <= 3000:
                self.sessions.record(number, sequence, digest, Done(value))
                self.results[number, sequence] = (digest, Done(value))

    @rule()
    def checkpoint(self) -> None:
        for name, value in self.sessions.take_changes().items():
            self.store.pop(name, None) if value is None else self.store.update({name: value})
        assert self.store == dict(self.sessions.rows())

    @rule()
    def restart(self) -> None:
        """After a checkpoint; replaying the log is tested with the replica."""
        self.checkpoint()
        digest = self.sessions.digest()
        self.sessions = Sessions(sessions_max=3, results_max=4, result_bytes_max=3000)
        for name in sorted(self.store):
            self.sessions.load(name, self.store[name])
        assert self.sessions.digest() == digest

    @invariant()
    def same_sessions(self) -> None:
        assert len(self.sessions) == len(self.used)


@pytest.mark.slow
def test_sessions_equal_a_model() -> None:
    run_state_machine_as_test(
        SessionsComparison, settings=settings(max_examples=60, stateful_step_count=40, deadline=None)
    )


def test_small_results_may_have_their_own_rows_too() -> None:
    """The simulator sets the limit so low."""
    sessions = Sessions(inline_bytes=-1)
    number = sessions.open(NONCE)
    store: dict[str, Any] = {}
    for sequence, floor, value in [(1, 1, None), (2, 1, True), (3, 2, None), (4, 4, "answer")]:
        assert sessions.recall(number, sequence, floor, DIGEST) is None
        sessions.record(number, sequence, DIGEST, Done(value))
        store.update(sessions.take_changes())
        kept = {name: row for name, row in store.items() if row is not None}
        assert kept == dict(sessions.rows())


def test_the_description_of_a_row_contains_no_results():
    sessions = Sessions()
    number = sessions.open(b"n")
    for sequence, value in ((1, "small secret"), (2, "large secret" * 200)):
        assert sessions.recall(number, sequence, 1, 5) is None
        sessions.record(number, sequence, 5, Done(value))
    described_rows = {name: describe_row(name, value) for name, value in sessions.rows()}
    assert described_rows["counter"] == {"opened": 1, "uses": 3}
    assert [row for row in described_rows.values() if "floor" in row] == [
        {"session": 1, "floor": 1, "last_use": 3, "answers": {1: 12}}
    ]
    assert [row for row in described_rows.values() if row.keys() == {"session", "answers"}] == [
        {"session": 1, "answers": {2: 2400}}
    ]
    assert "secret" not in str(described_rows)
    with pytest.raises(Malformed):
        describe_row("counter", "text")
