"""Followers answer pages by turns; a server that does not is left out for some time."""

from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.task import Clock

from twisted_kv.client.calls.follower_pages import REFUSED_PAUSE_SECONDS, SILENT_PAUSE_SECONDS, FollowerPages
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.state_machine.commands import SCANS, RangePage, ReadRange
from twisted_kv.transport.protocol import ANSWERS, KV_SCAN, NotLeading
from twisted_kv.transport.stamps import SeenStamp

QUERY = ReadRange((1, 2), "a", None, False, 10, 100, "keys")
PAGE = RangePage(("a",), (), 1, None)


class FakeLeader:
    endpoints = ("one", "two", "three")
    server = "two"
    seen = SeenStamp()


class Env:
    """The network too: each server gives the answer that is set, or none."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.asked: list[str] = []
        self.answers: dict[str, Any] = dict.fromkeys(FakeLeader.endpoints, PAGE)
        self.pages = FollowerPages(self, self.clock)  # type: ignore[arg-type]

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        query = SCANS.decode(body)
        assert isinstance(query, ReadRange) and query.by_follower and verb == KV_SCAN
        self.asked.append(endpoint)
        answered: Deferred[bytes] = Deferred()
        answer = self.answers[endpoint]
        if isinstance(answer, Exception):
            answered.errback(answer)
        elif answer is not None:
            answered.callback(answer if isinstance(answer, bytes) else ANSWERS.encode(answer))
        return answered

    def read(self, leader: Any = FakeLeader) -> list[Any]:
        results: list[Any] = []
        ensureDeferred(self.pages.read(leader, QUERY, self.clock.seconds() + 2.0)).addBoth(results.append)
        return results


def test_the_followers_answer_by_turns() -> None:
    env = Env()
    assert [env.read() for _ in range(4)] == [[PAGE]] * 4
    assert sorted(env.asked) == ["one", "one", "three", "three"]


@pytest.mark.parametrize(
    ("answer", "pause"),
    [
        (NotLeading(1, 2), REFUSED_PAUSE_SECONDS),
        (b"not an answer", REFUSED_PAUSE_SECONDS),
        (LostAnswer("silent"), SILENT_PAUSE_SECONDS),
        (NotSent("down"), SILENT_PAUSE_SECONDS),
    ],
)
def test_a_server_without_a_page_is_left_out_for_some_time(answer: Any, pause: float) -> None:
    env = Env()
    env.answers["one"] = answer
    results = [env.read() for _ in range(6)]
    assert results.count([None]) == env.asked.count("one") == 1
    env.clock.advance(pause)
    assert [None] in [env.read() for _ in range(2)]


def test_a_leader_without_followers_answers_itself() -> None:
    class Single:
        endpoints = ("two",)
        server = "two"

    env = Env()
    assert env.read(Single) == [None] and not env.asked


def test_a_cancelled_read_ends() -> None:
    """It does not continue at the leader."""
    env = Env()
    env.answers = dict.fromkeys(FakeLeader.endpoints)
    results: list[Any] = []
    reading = ensureDeferred(env.pages.read(FakeLeader, QUERY, 2.0)).addBoth(results.append)  # type: ignore[arg-type]
    reading.cancel()
    assert results[0].check(CancelledError)


def test_close_ends_all_reads() -> None:
    env = Env()
    env.answers = dict.fromkeys(FakeLeader.endpoints)
    waiting = env.read()
    assert not waiting
    env.pages.close()
    assert waiting == [None]
    assert env.read() == [None] and len(env.asked) == 1


def test_servers_that_are_gone_are_forgotten() -> None:
    env, leader = Env(), FakeLeader()
    for number in range(10):
        leader.endpoints, env.answers[str(number)] = (str(number),), NotSent("down")  # type: ignore[assignment]
        env.clock.advance(SILENT_PAUSE_SECONDS)
        env.read(leader)
    assert [*env.pages._retry_at] == ["9"]
