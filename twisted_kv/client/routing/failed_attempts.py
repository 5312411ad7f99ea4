"""Classifies failed attempts to send a request, and builds the error that the caller gets after the last attempt."""

from typing import Any, Final

import msgspec
from twisted.python.failure import Failure

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import CONNECTION_REFUSED, CONTROLLERS_VARIABLE
from twisted_kv.consensus.types import NOBODY
from twisted_kv.errors import Closed, KVError, OutcomeUnknown, Overloaded, Unavailable
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent
from twisted_kv.transport.protocol import ANSWERS, Busy, ErrorAnswer, NotLeading, Unsettled


class NotReached(msgspec.Struct, frozen=True):
    """The attempt definitely had no effect, because it reached no server or the server did not execute it."""

    text: str


class NoAnswer(msgspec.Struct, frozen=True):
    """No answer arrived, so the attempt may or may not have been executed."""

    text: str


MAYBE_EXECUTED: Final = (Unsettled, NoAnswer)
"""Answers after which the attempt may have been executed, or may be later."""

RATE_LIMITED: Final = "the user has reached its rate limit"
RATE_LIMITED_SECONDS: Final = 1.0
"""The ``retry_after`` of a call that has timed out waiting for its user's rate limit."""

RETRYABLE: Final = (NotLeading, Unsettled, Busy, NotReached, NoAnswer)


def decode_answer(result: bytes | Failure, endpoint: str) -> Any:
    """Decode a call's answer. Anything unexpected becomes NoAnswer, because the request may have been executed."""
    if isinstance(result, Failure):
        if result.check(CallNotAuthorized):
            return ErrorAnswer(NOBODY, "NotAuthorized", str(result.value))
        if result.check(NotSent):
            return NotReached(str(result.value) or f"{endpoint} could not be reached")
        if result.check(LostAnswer):
            return NoAnswer(str(result.value) or f"{endpoint} did not answer")
        # The text of other exceptions may contain keys or values.
        return NoAnswer(f"{endpoint} answered with an unexpected error")
    try:
        return ANSWERS.decode(result)
    except Malformed as error:
        return NoAnswer(f"{endpoint} sent an invalid answer: {error}")


def is_silence(result: bytes | Failure) -> bool:
    """Return whether a call has ended without a response. A rejection is a response."""
    if not isinstance(result, Failure) or result.check(CallNotAuthorized):
        return False
    return not (isinstance(result.value, NotSent) and result.value.is_connected)


def failure_text(answer: Any) -> str:
    """Return a human-readable reason for a failed attempt."""
    match answer:
        case NotReached(text) | NoAnswer(text):
            return text
        case NotLeading(node, leader) if leader == NOBODY:
            return f"node {node} knows no leader, so its group may have lost its majority: see twisted-kv status"
        case NotLeading(node):
            return f"node {node} is not the leader"
        case Unsettled(node):
            return f"node {node} lost leadership"
        case Busy(is_throttled=True):
            return RATE_LIMITED
        case Busy(node, _, leads):
            waits = "it is starting, waits for its peers, or waits for twisted-kv readdress after a recovery"
            return f"node {node} was busy" if leads else f"node {node} was not ready: {waits}"
        case ErrorAnswer(node, _, text):
            return f"node {node} rejected it: {text}"
    return f"an unexpected {type(answer).__name__}"


def controller_failure_text(answer: Any) -> str:
    """Return why a Clerk has not received its first configuration, with advice if nothing listens at the address."""
    reason = failure_text(answer)
    if reason.endswith(CONNECTION_REFUSED):
        return (
            f"{reason}; check that the server is running, and that this address (from the arguments or "
            f"{CONTROLLERS_VARIABLE}) is right"
        )
    return f"the controllers are unavailable: {reason}"


def busy_retry_after(answer: Any) -> float | None:
    """Return the retry delay that a busy leader suggests, in seconds, or None for any other answer."""
    if not isinstance(answer, Busy) or not answer.leads:
        return None
    return RATE_LIMITED_SECONDS if answer.is_throttled else answer.retry_after


def deadline_error(answer: Any, maybe_executed: bool) -> KVError:
    """Return the error to raise when a request runs out of time. ``answer`` is the result of its last attempt."""
    reason = failure_text(answer)
    if maybe_executed:
        return outcome_unknown(reason)
    retry_after = busy_retry_after(answer)
    if retry_after is not None:
        return Overloaded(f"the server has too many requests: {reason}", retry_after)
    return Unavailable(f"no server executed the request: {reason}")


def closed_error() -> Closed:
    """Return the error for a call on a closed Clerk."""
    return Closed("this Clerk is closed")


def outcome_unknown(reason: str) -> OutcomeUnknown:
    """Return an OutcomeUnknown error whose message includes ``reason`` and advice about retrying."""
    return OutcomeUnknown(
        f"the request may have taken effect, or may still do so ({reason}): repeat it only if that is safe"
    )
