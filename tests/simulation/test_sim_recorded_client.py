"""Recording the calls of Clerks, and detecting an impossible history."""

from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from twisted_kv.errors import OutcomeUnknown, WrongType
from twisted_kv.simulation.checkers.history import NEVER
from twisted_kv.simulation.cluster.recorded_client import Misused, NotLinearizable, RecordedHistory


@pytest.fixture
def history() -> RecordedHistory:
    return RecordedHistory(Clock())


@pytest.mark.parametrize(("written", "read"), [("a", "b"), (b"\x80a", b"\x80b"), ("a", None)])
def test_an_impossible_history_is_detected(history: RecordedHistory, written: Any, read: Any) -> None:
    history.record("ada", "put", "k", written, lambda: succeed(None))
    history.check()
    history.record("bob", "get", "k", None, lambda: succeed(read))
    with pytest.raises(NotLinearizable, match="'k': violation: ") as error:
        history.check()
    assert "ada: put" in str(error.value) and "bob: get" in str(error.value)


def test_the_result_of_a_call_is_returned(history: RecordedHistory) -> None:
    answers: list[Any] = []
    asked: Deferred[Any] = Deferred()
    history.record("ada", "get", "k", None, lambda: asked).addCallback(answers.append)
    assert len(history.open) == 1
    asked.callback("v")
    assert answers == ["v"] and history.open == [] and history.calls[0].result == "v"


@pytest.mark.parametrize(
    ("error", "verb", "kept"),
    [(WrongType("no"), "put", 0), (OutcomeUnknown("?"), "put", 1), (ValueError(), "put", 1), (ValueError(), "get", 0)],
)
def test_a_failed_call_is_kept_only_if_it_may_have_taken_effect(
    history: RecordedHistory, error: Exception, verb: Any, kept: int
) -> None:
    failures: list[Any] = []
    history.record("ada", verb, "k", None, lambda: fail(error)).addErrback(failures.append)
    assert failures[0].value is error
    assert [call.returned for call in history.calls] == [NEVER] * kept and history.open == []


def test_a_check_without_calls_is_refused(history: RecordedHistory) -> None:
    with pytest.raises(Misused, match="nothing to check"):
        history.check()
