"""Whether a failed call may have had an effect."""

import pytest
from twisted.internet.defer import CancelledError
from twisted.python.failure import Failure

from twisted_kv.errors import NotAuthorized, OutcomeUnknown, Overloaded
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent
from twisted_kv.transport.connection import CallOutcome


@pytest.mark.parametrize(
    ("request_sent", "connection_error", "kind", "text"),
    [
        (True, NotSent("refused"), LostAnswer, "there: no answer within 2 s"),
        (False, CallNotAuthorized("refused"), CallNotAuthorized, "refused"),
        (False, None, NotSent, "there: not all was sent within 2 s"),
    ],
)
def test_the_outcome_of_a_sent_request_is_unknown(
    request_sent: bool, connection_error: NotSent | None, kind: type[Exception], text: str
) -> None:
    outcome = CallOutcome("there", lambda: connection_error)
    outcome.request_sent = request_sent
    with pytest.raises(kind, match=text):
        outcome.on_timeout(Failure(CancelledError()), 2.0)


@pytest.mark.parametrize(
    ("error", "kind"),
    [(Overloaded("full"), NotSent), (OutcomeUnknown("?"), LostAnswer), (NotAuthorized("no"), CallNotAuthorized)],
)
def test_errors_of_the_server(error: Exception, kind: type[Exception]) -> None:
    assert type(CallOutcome("there", lambda: None).on_failed(Failure(error)).value) is kind


def test_other_errors_and_results_are_returned_unchanged() -> None:
    outcome, failure = CallOutcome("there", lambda: None), Failure(ValueError("a bug"))
    assert outcome.on_failed(failure) is failure
    assert outcome.on_timeout(b"an answer", 2.0) == b"an answer"


def test_a_timeout_that_is_nearly_over_is_not_shown_as_zero() -> None:
    outcome = CallOutcome("there", lambda: None)
    outcome.request_sent = True
    with pytest.raises(LostAnswer, match=r"within 0\.01 s$"):
        outcome.on_timeout(Failure(CancelledError()), 0.002)
