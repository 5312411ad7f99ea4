"""The fake of ``INetwork`` for tests that need no servers behind it."""

from typing import Any, NamedTuple

from twisted.internet.defer import Deferred, fail, succeed

from twisted_kv.interfaces import NotSent


class Request(NamedTuple):
    endpoint: str
    verb: str
    body: bytes
    timeout: float


class ScriptedNetwork:
    """Records all messages and calls, and answers each call as the test has set it.

    An answer is bytes, an exception, a Deferred, or a function of the Request that returns one of these.

    Args:
        answers: endpoint → answer.
        others: the answer of all other endpoints; by default nobody listens there.
    """

    security = None

    def __init__(self, answers: dict[str, Any] | None = None, others: Any = None) -> None:
        self.answers = answers or {}
        self.others = others
        self.sent: list[tuple[str, str, bytes]] = []
        self.calls: list[Request] = []
        self.is_closed = False

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        self.sent.append((endpoint, verb, body))

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        self.calls.append(Request(endpoint, verb, body, timeout))
        answer = self.answers.get(endpoint, self.others)
        if callable(answer):
            answer = answer(self.calls[-1])
        if answer is None:
            return fail(NotSent("no listener"))
        if isinstance(answer, Deferred):
            return answer
        return fail(answer) if isinstance(answer, Exception) else succeed(answer)

    def watch(self, endpoint: str, lost: object) -> None:
        """No connection is ever lost."""

    def close(self) -> Deferred[None]:
        self.is_closed = True
        return succeed(None)
