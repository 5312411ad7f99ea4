from collections.abc import Iterable
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.task import Clock

from twisted_kv.client.coordination.shard_changes import UNAVAILABLE_SECONDS, next_changes
from twisted_kv.client.routing.failed_attempts import NoAnswer
from twisted_kv.errors import NotAuthorized, Unavailable
from twisted_kv.state_machine.commands import WATCHES, ChangesPage, ShardPosition
from twisted_kv.transport.protocol import ErrorAnswer, NotLeading

PAGE = ChangesPage((), (ShardPosition(3, 8),), revisions=(7,))
MOVED = ChangesPage((), (), missing=(3,))


class Routes:
    """A Clerk, and the client of a group, with prepared answers."""

    caller, cluster = "user:bob", "ours"

    def __init__(self, *answers: Any) -> None:
        self.clock = Clock()
        self.answers = list(answers)
        self.searches = 0

    def leader_of(self, shard: int) -> Any:
        return self

    def wait_for_route(self, seconds: float) -> Deferred[bool]:
        return succeed(True)

    def attempt(self, verb: str, body: bytes, seconds_max: float) -> Deferred[Any]:
        query = WATCHES.decode(body)
        assert (query.positions, query.caller, query.cluster) == ((ShardPosition(3, 5),), "user:bob", "ours")
        answer = self.answers.pop(0)
        return answer if isinstance(answer, Deferred) else succeed(answer)

    async def count_shards(self, deadline: float) -> int:
        return 4

    def retry_delay(self) -> float:
        return 1.0

    async def pause(self, seconds: float) -> None:
        self.clock.advance(seconds)

    async def find_again(self, shards: Iterable[int], deadline: float, retries: int) -> None:
        self.searches += 1
        if self.clock.seconds() >= deadline:
            raise Unavailable("no controller")
        self.clock.advance(1.0)

    def ask(self) -> Deferred[ChangesPage]:
        return ensureDeferred(next_changes(self, self.clock, ("a", "b"), [ShardPosition(3, 5)]))


def result(asked: Deferred[Any]) -> Any:
    results: list[Any] = []
    asked.addBoth(results.append)
    return results[0]


def test_it_follows_the_shard_to_another_leader_or_group() -> None:
    upgrading = ErrorAnswer(1, "Unavailable", "not every server knows this call")
    routes = Routes(NotLeading(1, 2), NoAnswer("lost"), MOVED, upgrading, PAGE)
    assert result(routes.ask()) == PAGE
    assert routes.searches == 2, "a new leader is found without the controllers"


def test_it_fails_if_nobody_answers() -> None:
    routes = Routes(*[NoAnswer("lost")] * 50)
    assert result(routes.ask()).check(Unavailable)
    assert routes.clock.seconds() >= UNAVAILABLE_SECONDS


def test_a_request_that_was_held_is_no_failure() -> None:
    """Elections that are minutes apart do not add up."""
    held: list[Deferred[Any]] = [Deferred() for _ in range(3)]
    routes = Routes(*held, PAGE)
    asked = routes.ask()
    for each in held:
        routes.clock.advance(60.0)
        each.callback(NotLeading(1, 2))
    assert result(asked) == PAGE


def test_it_can_be_cancelled() -> None:
    routes = Routes(Deferred())
    asked = routes.ask()
    asked.cancel()
    assert result(asked).check(CancelledError)
    assert routes.clock.getDelayedCalls() == []


def test_a_refusal_is_raised() -> None:
    assert result(Routes(ErrorAnswer(1, "NotAuthorized", "no")).ask()).check(NotAuthorized)


def test_it_ends_when_another_cluster_replaces_this_one() -> None:
    """Its revisions mean something else."""
    waiting: Deferred[Any] = Deferred()
    routes = Routes(waiting)
    asked = routes.ask()
    routes.cluster = "restored"
    waiting.callback(NotLeading(1, 2))
    with pytest.raises(Unavailable, match="another cluster"):
        result(asked).raiseException()
