"""Public errors: whether the operation happened, and their names in the protocol."""

import inspect

import pytest

from twisted_kv import errors
from twisted_kv.errors import KVError, OutcomeUnknown, Overloaded, Reason, Unavailable, by_name, reason_of

EVERY = sorted(
    (kind for _, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, KVError)),
    key=lambda kind: kind.__name__,
)
BAD_REQUESTS = {"KeyTooLong", "ValueTooLarge", "WrongType", "NoSuchGroup", "NoSuchShard", "GroupExists"}


def test_documented_errors_exist() -> None:
    names = {kind.__name__ for kind in EVERY}
    assert names >= {"OutcomeUnknown", "Unavailable", "BadRequest", "Overloaded", "NotAuthorized"} | BAD_REQUESTS
    assert {kind.__name__ for kind in errors.BadRequest.__subclasses__()} == BAD_REQUESTS
    assert {*errors.__all__} == names | {"by_name"}


def test_only_an_unknown_outcome_is_not_definite() -> None:
    """Hazard 40."""
    assert [kind.__name__ for kind in EVERY if not kind.definite] == ["OutcomeUnknown"]


def test_which_errors_are_retryable() -> None:
    assert [kind.__name__ for kind in EVERY if kind.retryable] == [
        "GroupFull",
        "LockHeld",
        "Overloaded",
        "QuotaExceeded",
        "Unavailable",
    ]


@pytest.mark.parametrize("kind", EVERY, ids=lambda kind: kind.__name__)
def test_every_error_can_be_created_from_its_name(kind: type[KVError]) -> None:
    error = by_name(kind.__name__, "why")
    assert type(error) is kind and error.text == "why"
    outcome = "definite" if kind.definite else "unknown"
    again = "retryable" if kind.retryable else "final"
    assert error.described() == f"{kind.__name__}: why; {outcome}; {again}"


def test_an_unknown_name_gives_a_plain_error() -> None:
    assert type(by_name("TooHot", "90 °C")) is KVError
    assert by_name("TooHot", "90 °C").text == "90 °C"


def test_overloaded_has_a_retry_after() -> None:
    assert Overloaded().retry_after > 0
    assert Overloaded("full", 2.5).retry_after == 2.5
    assert Overloaded("full", 2.5).text == "full"


def test_an_error_without_text() -> None:
    assert KVError().text == ""


def test_the_words_of_the_reasons_are_those_of_earlier_releases() -> None:
    assert {reason.name: reason.value for reason in Reason} == {
        "OLD_SERVERS": (
            "not every server of the group has a version that knows this call; it works when all are upgraded"
        ),
        "UNKNOWN_NAME": "there is no remote name",
        "ADDRESS_IN_USE": "is the address of another member",
        "NUMBER_IN_USE": "there is a lease with this number already",
        "ANOTHER_OWNER": "this lease belongs to another user",
        "RESULTS_TOO_LARGE": "the results have more than 16777216 bytes",
        "UNREACHABLE": "cannot be reached",
        "UNKNOWN_COMMAND": "Invalid value",
        "CERTIFICATE": "certificate",
    }


def test_only_a_request_that_was_not_executed_has_a_reason() -> None:
    text = f"node 1 rejected it: {Reason.OLD_SERVERS.value}"
    assert reason_of(Unavailable(text)) is Reason.OLD_SERVERS
    assert reason_of(OutcomeUnknown(text)) is None
    assert reason_of(Unavailable("node 1 was busy")) is None
