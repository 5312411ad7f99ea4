"""Content hashes of one member at one log index, computed in slices."""

from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from tests.replica.handler_fakes import WorksAtOnce
from tests.replica.replica_fakes import one_iteration
from tests.support.handler_context import context_of
from twisted_kv.replica.handlers.hash_handlers import (
    COUNT_SECONDS,
    HASH_WORK,
    IDLE_SHARE,
    PACE_SECONDS,
    WAIT_SECONDS,
    HashHandlers,
)
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.state_machine.shards.content_hash import ContentHash
from twisted_kv.transport.peer_messages import DIGESTS_REQUEST, CopyDigest, Digests, DigestsRequest
from twisted_kv.transport.protocol import ADM_DIGESTS, ANSWERS, PEER_DIGESTS, Busy, ErrorAnswer


class Contents(WorksAtOnce):
    """Fake replica and state machine; the content hash is the index at which it was taken."""

    def __init__(self) -> None:
        self.applied = 5
        self.is_replacing_state = False
        self.slices = 1
        self.seconds = 0.0
        self.clock = Clock()
        self.requests: dict[int, Any] = {}
        self.content_hashes = self
        self.is_hashed = True
        self.voter = True

    def advance(self, work_max: int) -> bool:
        assert work_max == HASH_WORK and not self.is_replacing_state
        self.slices -= 1
        self.clock.pump([self.seconds] if self.seconds else [])
        return self.slices <= 0

    def status(self) -> Any:
        return self

    def current(self) -> tuple[ContentHash, ...] | None:
        return (ContentHash(3, 1, 2, self.applied, True),) if self.is_hashed else None

    def request_at(self, index: int) -> None:
        assert self.applied <= index and not self.is_replacing_state
        self.requests[index] = None

    def hashes_at(self, index: int) -> tuple[ContentHash, ...] | None:
        return (ContentHash(3, 1, 2, index, True),) if self.is_hashed else None


class Env:
    def __init__(self) -> None:
        self.member: Any = Contents()
        self.clock = self.member.clock
        self.waits = LongPolls(self.clock)
        self.handlers = HashHandlers(context_of(lambda: self.member, node=2, long_polls=self.waits), self.member)

    def request(self, at: int = 0, gid: int = 7) -> Deferred[bytes]:
        return self.handlers.handlers[ADM_DIGESTS](DIGESTS_REQUEST.encode(DigestsRequest(gid, at)))

    def apply(self) -> None:
        self.member.applied += 1
        self.waits.check()


@pytest.fixture
def env() -> Any:
    made = Env()
    yield made
    assert made.clock.getDelayedCalls() == []


def decoded(answer: Deferred[bytes]) -> Any:
    return ANSWERS.decode(answer.result)  # type: ignore[arg-type]


def test_hashes_of_the_current_state(env: Env) -> None:
    assert decoded(env.request()) == Digests(2, 5, "told", 5, (CopyDigest(3, 1, 2, 5, True),), True)


def test_hashes_are_computed_over_several_turns(env: Env) -> None:
    env.member.slices = 3
    answer = env.request()
    assert not answer.called
    one_iteration(env.clock)
    assert not answer.called
    one_iteration(env.clock)
    assert decoded(answer).state == "told"


def test_hashes_for_peers_are_computed_with_pauses(env: Env) -> None:
    """They are not urgent, so other requests have priority."""
    env.member.slices = 2
    answer = env.handlers.handlers[PEER_DIGESTS](DIGESTS_REQUEST.encode(DigestsRequest(7, 0)))
    one_iteration(env.clock)
    assert not answer.called
    env.clock.advance(PACE_SECONDS)
    assert decoded(answer).state == "told"


@pytest.mark.parametrize("is_idle", [False, True])
def test_an_idle_member_makes_shorter_pauses(env: Env, is_idle: bool) -> None:
    env.member.slices = 3
    answer = env.handlers.handlers[PEER_DIGESTS](DIGESTS_REQUEST.encode(DigestsRequest(7, 0)))
    env.member.applied += not is_idle
    env.clock.pump([PACE_SECONDS, PACE_SECONDS * IDLE_SHARE])
    assert answer.called is is_idle
    env.clock.advance(PACE_SECONDS)


def test_a_copy_is_reported_as_a_non_voter(env: Env) -> None:
    env.member.voter = False
    assert not decoded(env.request()).voter


def test_requests_end_when_the_member_stops(env: Env) -> None:
    env.member.slices = 9
    answer = env.request()
    env.waits.close()
    assert decoded(answer).state == "counting"


def test_a_request_ends_after_a_bounded_time(env: Env) -> None:
    env.member.slices, env.member.seconds = 10, COUNT_SECONDS
    assert decoded(env.request()) == Digests(2, 5, "counting")


def test_a_request_waits_until_the_entry_is_applied(env: Env) -> None:
    answer = env.request(at=7)
    env.apply()
    assert not answer.called
    env.apply()
    env.apply()
    assert decoded(answer) == Digests(2, 7, "told", 7, (CopyDigest(3, 1, 2, 7, True),), True)


def test_behind_if_the_entry_is_not_applied_in_time(env: Env) -> None:
    answer = env.request(at=7)
    env.clock.advance(WAIT_SECONDS)
    assert decoded(answer) == Digests(2, 5, "behind", 7)


def test_passed_if_the_request_was_too_late(env: Env) -> None:
    assert decoded(env.request(at=4)) == Digests(2, 5, "passed", 4)
    answer = env.request(at=6)
    env.member.requests.clear()  # a snapshot was installed
    env.apply()
    assert decoded(answer) == Digests(2, 6, "passed", 6)


def test_a_shard_that_arrived_meanwhile_is_hashed_first(env: Env) -> None:
    env.member.is_hashed = False
    assert decoded(env.request()).state == "counting"
    assert decoded(env.request(at=5)).state == "counting"


@pytest.mark.parametrize("at", [0, 5, 7])
def test_no_hashes_while_a_snapshot_is_installed(env: Env, at: int) -> None:
    """The state is incomplete, and its index is that of the old state."""
    env.member.is_replacing_state = True
    assert decoded(env.request(at)) == Digests(2, 5, "counting")
    assert not env.member.requests
    env.member.is_replacing_state, env.member.slices = False, 3
    answer = env.request(at)
    env.member.is_replacing_state = True
    one_iteration(env.clock)
    assert decoded(answer) == Digests(2, 5, "counting")


def test_invalid_requests_are_rejected(env: Env) -> None:
    for answer in (env.request(gid=8), env.request(at=-1), env.handlers.handlers[ADM_DIGESTS](b"nonsense")):
        assert isinstance(decoded(answer), ErrorAnswer)
    env.member = None
    assert isinstance(decoded(env.request()), Busy)
