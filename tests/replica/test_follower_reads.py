"""A follower answers at an index that the leader has confirmed since the read arrived, or refers to the leader."""

import pytest
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import Clock

from tests.replica.handler_fakes import FakeReplica
from tests.support.handler_context import context_of
from twisted_kv.consensus.types import FollowerReading, NotLeader, Role, SoftState
from twisted_kv.interfaces import LostAnswer
from twisted_kv.replica.handlers.follower_reads import APPLY_SECONDS, FollowerReads
from twisted_kv.state_machine.commands import Done
from twisted_kv.transport.peer_messages import INDEX_REQUESTS, IndexRequest
from twisted_kv.transport.protocol import ANSWERS, PEER_INDEX, ErrorAnswer, NotLeading


class Follower(FakeReplica):
    """Follows node 2. It is also the network, in which the test answers the calls to the leader."""

    identity = "group"
    is_replacing_state = False
    applied = 5

    def __init__(self):
        super().__init__()
        self.soft_state = SoftState(Role.FOLLOWER, 1, 2)
        self.calls = []
        self.read_indexes = []
        self.page = None
        self.events = []
        self.step = self.events.append

    def call(self, endpoint, verb, body, timeout):
        assert (endpoint, verb) == ("two", PEER_INDEX)
        assert INDEX_REQUESTS.decode(body) == IndexRequest(7, "group")
        self.calls.append(Deferred())
        return self.calls[-1]

    def answer_call(self, answer):
        waiting = self.calls.pop(0)
        if isinstance(answer, Exception):
            waiting.errback(answer)
        else:
            waiting.callback(ANSWERS.encode(answer))

    def read_at(self, index, query):
        if self.error is not None:
            raise self.error
        self.read_indexes.append(index)
        page = Deferred()
        if self.page is not None:
            page.callback(self.page)
        return page


class Env:
    def __init__(self):
        self.clock, self.replica, self.answers = Clock(), Follower(), []
        peers = {1: "one", 2: "two"}
        self.reads = FollowerReads(context_of(lambda: self.replica, self.clock), peers, self.replica)

    def read(self):
        ensureDeferred(self.reads.read("query")).addBoth(self.answers.append)


@pytest.fixture
def env():
    return Env()


def test_a_page_is_read_at_the_index_of_the_leader(env):
    env.replica.page = "page"
    env.read()
    env.replica.answer_call(Done(9))
    env.clock.advance(0)
    assert (env.answers, env.replica.read_indexes) == (["page"], [9])


def test_a_read_does_not_use_an_index_that_was_requested_before(env):
    """Something may have been acknowledged between the two. All that wait share the next request."""
    env.replica.page = "page"
    for _ in range(3):
        env.read()
    assert len(env.replica.calls) == 1
    env.replica.answer_call(Done(9))
    env.clock.advance(0)
    assert (len(env.answers), len(env.replica.calls)) == (1, 1)
    env.replica.answer_call(Done(12))
    env.clock.advance(0)
    assert env.replica.read_indexes == [9, 12, 12] and not env.replica.calls


@pytest.mark.parametrize("answer", [LostAnswer("silent"), NotLeading(2, 3), ErrorAnswer(2, "BadRequest", "unknown")])
def test_without_an_index_the_leader_must_be_asked(env, answer):
    """Also for the reads that wait for the next request: they have waited long enough."""
    env.read()
    env.read()
    env.replica.answer_call(answer)
    env.clock.advance(0)
    assert env.answers == [NotLeading(1, 2)] * 2 and not env.replica.calls


def test_a_follower_that_lags_behind_refers_to_the_leader(env):
    env.read()
    env.replica.answer_call(Done(9))
    env.clock.advance(0)
    assert not env.answers
    env.clock.advance(APPLY_SECONDS)
    assert env.answers == [NotLeading(1, 2)]


def test_a_follower_that_stops_meanwhile_refers_to_the_leader(env):
    env.replica.error = NotLeader()
    env.read()
    env.replica.answer_call(Done(9))
    env.clock.advance(0)
    assert env.answers == [NotLeading(1, 2)]


def test_only_a_follower_with_a_known_leader_can_read(env):
    assert env.reads.can_read()
    for soft_state in (SoftState(Role.LEARNER, 1, 2), SoftState(Role.FOLLOWER, 1, 0), SoftState(Role.LEADER, 1, 1)):
        env.replica.soft_state = soft_state
        assert not env.reads.can_read()
    env.replica.soft_state, env.replica.is_replacing_state = SoftState(Role.FOLLOWER, 1, 2), True
    assert not env.reads.can_read()
    env.replica = None
    assert not env.reads.can_read()


def test_the_leader_confirms_an_index_as_a_read(env):
    """It returns what it has applied when a quorum has confirmed the read."""
    (handler,) = env.reads.handlers.values()
    request = INDEX_REQUESTS.encode(IndexRequest(7, "group"))
    assert ANSWERS.decode(handler(request).result) == Done(5)
    assert len(env.replica.submitted) == 1 and env.replica.events == [FollowerReading()]
    env.replica.error = NotLeader()
    assert ANSWERS.decode(handler(request).result) == NotLeading(1, 2)


@pytest.mark.parametrize("request_of_another", [IndexRequest(8, "group"), IndexRequest(7, "former group")])
def test_other_groups_get_no_index(env, request_of_another):
    (handler,) = env.reads.handlers.values()
    assert isinstance(ANSWERS.decode(handler(INDEX_REQUESTS.encode(request_of_another)).result), ErrorAnswer)
    assert not env.replica.submitted
