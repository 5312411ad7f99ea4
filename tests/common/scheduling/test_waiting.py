"""Waiting for several Deferreds. A fixture fails each test that leaves an error unhandled."""

from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed

from twisted_kv.common.scheduling.waiting import gather, wait_for_all


def test_gather_fails_at_once_with_the_error_itself() -> None:
    last, errors = Deferred(), []
    gather([last, fail(KeyError())]).addErrback(lambda failure: errors.append(failure.type))
    assert errors == [KeyError]
    last.errback(ValueError())
    assert gather([succeed("a"), succeed("b")]).result == ["a", "b"]


def test_wait_for_all_raises_the_first_failure_when_all_have_ended() -> None:
    last: Deferred[str] = Deferred()
    ended: list[Any] = []
    ensureDeferred(wait_for_all([succeed("a"), fail(KeyError("first")), fail(ValueError()), last])).addBoth(
        ended.append
    )
    assert ended == []
    last.callback("d")
    assert ended[0].check(KeyError)
    ensureDeferred(wait_for_all([succeed("a"), succeed("b")])).addBoth(ended.append)
    assert ended[1] == ["a", "b"]
