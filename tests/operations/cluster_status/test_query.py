from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail, succeed

from twisted_kv.interfaces import NotSent
from twisted_kv.operations.cluster_status.query import query_all, query_events
from twisted_kv.transport.protocol import ADM_EVENTS, EVENTS, Events


def test_cancelling_ends_the_requests() -> None:
    """As by Ctrl-C while servers do not answer."""
    asked: list[Deferred[Any]] = []

    class SilentNetwork:
        def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]:
            asked.append(Deferred())
            return asked[-1]

    results: list[Any] = []
    query = ensureDeferred(query_all(SilentNetwork(), ["a", "b"], "status"))
    query.addErrback(results.append)
    query.cancel()
    assert results[0].check(CancelledError)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (succeed(EVENTS.encode(Events(("{}",)))), ("{}",)),
        (succeed(b"invalid"), None),
        (fail(NotSent("refused")), None),
    ],
    ids=["valid", "invalid", "unreachable"],
)
def test_events_of_a_server(answer: Deferred[bytes], expected: Any) -> None:
    class Network:
        def call(self, endpoint: str, verb: str, body: bytes, timeout: float) -> Deferred[bytes]:
            assert (endpoint, verb) == ("a", ADM_EVENTS)
            return answer

    results: list[Any] = []
    ensureDeferred(query_events(Network(), ["a"])).addCallback(results.append)
    assert results == [{"a": expected}]
