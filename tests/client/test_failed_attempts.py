"""The error of a request that is not repeated says whether it may have been executed."""

import pytest

from twisted_kv.client.routing.failed_attempts import NoAnswer, NotReached, controller_failure_text, deadline_error
from twisted_kv.errors import OutcomeUnknown, Overloaded, Unavailable
from twisted_kv.transport.protocol import Busy, NotLeading, Unsettled


@pytest.mark.parametrize(
    ("answer", "maybe_executed", "kind", "reason"),
    [
        (NotReached("no route"), False, Unavailable, "no route"),
        (NotReached("no route"), True, OutcomeUnknown, "no route"),
        (NoAnswer("timeout"), True, OutcomeUnknown, "timeout"),
        (Unsettled(2, 0), True, OutcomeUnknown, "node 2 lost leadership"),
        (NotLeading(2, 1), False, Unavailable, "node 2 is not the leader"),
        (Busy(2, 0.5), False, Unavailable, "node 2 was not ready"),
        (Busy(2, 0.5, leads=True), False, Overloaded, "node 2 was busy"),
    ],
)
def test_the_error_follows_from_the_last_answer_and_earlier_attempts(answer, maybe_executed, kind, reason):
    error = deadline_error(answer, maybe_executed)
    assert type(error) is kind and reason in error.text


def test_a_refused_connection_to_a_controller_says_what_to_check():
    text = controller_failure_text(NotReached("tcp:a:1 cannot be reached: connection refused"))
    assert text.startswith("tcp:a:1 cannot be reached: connection refused; check that the server is running")
    assert "TWISTED_KV_CONTROLLERS" in text
    assert controller_failure_text(NotLeading(2, 1)) == "the controllers are unavailable: node 2 is not the leader"


def test_a_busy_leader_says_when_to_retry():
    assert deadline_error(Busy(2, 0.5, leads=True), False).retry_after == 0.5
