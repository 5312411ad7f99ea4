"""Public errors: whether the operation happened, and their names in the protocol."""

import inspect

import pytest

from twisted_kv import errors
from twisted_kv.errors import KVError, Overloaded, by_name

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
    assert [kind.__name__ for kind in EVERY if kind.retryable] == ["GroupFull", "LockHeld", "Overloaded", "Unavailable"]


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
