"""Handles the requests of those who watch keys."""

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import CancelledError
from twisted.internet.task import Clock

from tests.replica.handler_fakes import FakeReplica, decoded
from tests.support.handler_context import context_of
from twisted_kv.common.constants import WATCH_POLL_SECONDS
from twisted_kv.consensus.types import NotLeader
from twisted_kv.replica.handlers.history_limits import CHECK_SECONDS
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.watch_handlers import ANSWERS_PER_ITERATION, WatchHandlers
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import (
    FROM_NOW_ON,
    GROUP_COMMANDS,
    WATCHES,
    ChangesPage,
    Done,
    KeepHistory,
    ReadChanges,
    ShardPosition,
)
from twisted_kv.state_machine.keys.history import History
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.protocol import KV_WATCH, ErrorAnswer, NotLeading, WrongCluster


class FakeMachine:
    """Serves shards 1 and 2; only the changes of shard 1 are recorded."""

    cluster = "ours"
    serving = (1, 2)
    configuration = SimpleNamespace(shards=(100,) * 4)
    users = Users()
    level = 0

    def revisions(self, shards: Iterable[int]) -> tuple[int, ...]:
        return tuple([5 for _ in shards])

    def changed_keys(self, shard: int, revision: int) -> None:
        return None

    def observe_histories(self, on_growth: object) -> None:
        pass

    def shards_with_history(self) -> dict[int, History]:
        history = History()
        history.start(5)
        return {1: history}


class Member:
    def __init__(self) -> None:
        self.replica: Any = FakeReplica()
        self.replica.is_replacing_state = False
        self.replica.answer = Done(True)
        self.replica.held = ChangesPage((), (ShardPosition(1, 6),), revisions=(5,))
        self.machine = FakeMachine()
        self.clock = Clock()
        self.long_polls = LongPolls(self.clock)
        self.stats = Stats()
        handlers = WatchHandlers(
            context_of(
                lambda: self.replica, long_polls=self.long_polls, stats=self.stats, cluster=lambda: self.machine.cluster
            ),
            self.machine,
        )
        self.watch = handlers.handlers[KV_WATCH]

    def ask(self, *positions: ShardPosition, cluster: str = "") -> Any:
        return self.watch(WATCHES.encode(ReadChanges(positions, "", None, "", cluster)))


@pytest.fixture
def member() -> Member:
    return Member()


def test_recording_begins_with_the_first_watch(member: Member) -> None:
    waiting = member.ask(ShardPosition(1, 6), ShardPosition(2, 6), ShardPosition(3, 6))
    assert [GROUP_COMMANDS.decode(command) for command in member.replica.submitted] == [KeepHistory((2,))]
    assert not waiting.called
    member.replica.held = ChangesPage((), (), lost=(2,))
    member.machine.revisions = lambda shards: (6,) * 3  # type: ignore[method-assign]
    member.long_polls.check()
    assert decoded(waiting) == member.replica.held


def test_the_first_request_is_answered_at_once_by_a_quorum(member: Member) -> None:
    """The client needs positions, so that it can continue if the next answer is lost."""
    member.replica.answer = member.replica.held
    assert decoded(member.ask(ShardPosition(1, FROM_NOW_ON))) == member.replica.held
    assert member.replica.submitted == [ReadChanges((ShardPosition(1, FROM_NOW_ON),), "", None)]


def test_held_requests_are_counted(member: Member) -> None:
    answered, left = member.ask(ShardPosition(1, 6)), member.ask(ShardPosition(1, 6))
    assert member.stats.watches == 2
    left.addErrback(lambda failure: failure.trap(CancelledError))
    left.cancel()
    assert member.stats.watches == 1
    member.clock.advance(WATCH_POLL_SECONDS)
    assert answered.called and member.stats.watches == 0


def test_only_the_leader_answers(member: Member) -> None:
    waiting = member.ask(ShardPosition(1, 6))
    member.replica.is_leader = False
    member.long_polls.check()
    assert decoded(waiting) == decoded(member.ask(ShardPosition(1, 6))) == NotLeading(1, 2)
    member.replica.error = NotLeader()
    assert decoded(member.ask(ShardPosition(2, 6))) == NotLeading(1, 2)
    member.clock.advance(CHECK_SECONDS)
    assert not member.clock.getDelayedCalls()


@pytest.mark.parametrize("stops", [False, True])
def test_the_loss_of_the_leadership_does_not_block_the_reactor(member: Member, stops: bool) -> None:
    """Thousands of answers in one turn would keep this member from following the new leader."""
    waiting = [member.ask(ShardPosition(1, 6)) for _ in range(2 * ANSWERS_PER_ITERATION)]
    member.replica.is_leader = False
    member.long_polls.check()
    assert sum(each.called for each in waiting) == ANSWERS_PER_ITERATION
    member.long_polls.check()
    assert sum(each.called for each in waiting) == ANSWERS_PER_ITERATION
    if stops:
        member.long_polls.close()
    else:
        member.clock.advance(0)
    assert [decoded(each) for each in waiting] == [NotLeading(1, 2)] * len(waiting)
    member.clock.advance(0 if stops else CHECK_SECONDS)
    assert not member.clock.getDelayedCalls()


def test_refused_requests(member: Member) -> None:
    assert isinstance(decoded(member.ask(ShardPosition(1, 6), cluster="another")), WrongCluster)
    assert isinstance(decoded(member.watch(b"garbage")), ErrorAnswer)
    member.replica.is_leader = False
    assert decoded(member.ask(ShardPosition(1, 6))) == NotLeading(1, 2)
