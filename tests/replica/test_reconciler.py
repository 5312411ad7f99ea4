"""Background tasks of a leader: derived from the state, and cancelled when no longer needed."""

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock, deferLater

from tests.replica.task_fakes import PULL, Env, FakeLeader
from twisted_kv.errors import Unavailable
from twisted_kv.replica.tasks.reconciler import TASKS_AT_ONCE, Reconciler
from twisted_kv.state_machine.leader_tasks import FollowUsers, Pull
from twisted_kv.transport.protocol import SHARD_PULL


def test_a_task_that_is_no_longer_needed_is_cancelled():
    env = Env([PULL], **{SHARD_PULL: Deferred()})
    env.reconciler.poke()
    waiting = env.client.answers[SHARD_PULL]
    env.tasks = []
    env.reconciler.poke()
    assert waiting.called


def test_a_task_is_not_started_twice():
    env = Env([PULL], **{SHARD_PULL: Deferred()})
    env.reconciler.poke()
    env.reconciler.poke()
    assert len(env.client.requests) == 1


def test_only_a_leader_runs_tasks():
    env = Env([PULL], **{SHARD_PULL: Deferred()})
    env.replica.is_leader = False
    env.reconciler.poke()
    assert env.client.requests == []
    env.replica.is_leader = True
    env.reconciler.poke()
    env.replica.is_leader = False
    env.reconciler.poke()
    assert env.client.answers[SHARD_PULL].called


def test_stop_cancels_all_tasks():
    env = Env([PULL], **{SHARD_PULL: Deferred()})
    env.reconciler.start()
    env.reconciler.poke()
    env.reconciler.stop()
    assert env.client.answers[SHARD_PULL].called
    assert env.clock.getDelayedCalls() == []


def test_unchanged_tasks_are_not_searched_while_no_other_can_start():
    """Every write of a client calls ``poke``, also while thousands of shards move."""
    searches, started = [], []

    class Tasks(tuple):
        def __iter__(self):
            searches.append(self)
            return super().__iter__()

    async def wait(task):
        started.append(Deferred())
        await started[-1]

    tasks = Tasks(replace(PULL, shard=shard) for shard in range(2 * TASKS_AT_ONCE))
    reconciler = Reconciler(FakeLeader(), lambda: tasks, {Pull: wait}, Clock())
    reconciler.poke()
    del searches[:]
    for _ in range(5):
        reconciler.poke()
    assert searches == [] and len(started) == TASKS_AT_ONCE
    started[0].callback(None)
    reconciler.poke()
    assert len(started) == TASKS_AT_ONCE + 1, "another one starts when one has ended"
    tasks = Tasks(tasks[TASKS_AT_ONCE:])
    reconciler.poke()
    assert all(each.called for each in started[:TASKS_AT_ONCE]), "those that are no longer needed are cancelled"
    reconciler.stop()


def test_unchanged_tasks_are_not_searched_while_all_of_them_run():
    """A leader always has one: it waits for the next configuration."""
    searches = []

    class Tasks(tuple):
        def __iter__(self):
            searches.append(self)
            return super().__iter__()

    tasks = Tasks([PULL])
    reconciler = Reconciler(FakeLeader(), lambda: tasks, {Pull: lambda _: Deferred()}, Clock())
    for _ in range(5):
        reconciler.poke()
    assert len(searches) == 1
    reconciler.stop()


def test_shards_that_wait_for_a_silent_group_do_not_keep_others_from_starting():
    """Nor do they delay the users' rights."""
    clock, started = Clock(), []

    async def wait(task):
        started.append(task)
        await deferLater(clock, 2.0)
        raise Unavailable("no answer")

    tasks = [FollowUsers(1), *[replace(PULL, shard=shard) for shard in range(4 * TASKS_AT_ONCE)]]
    reconciler = Reconciler(FakeLeader(), lambda: tasks, {Pull: wait, FollowUsers: wait}, clock)
    reconciler.start()
    clock.pump([0.05] * 240)
    assert set(started) == set(tasks)
    assert started.count(FollowUsers(1)) >= 3
    reconciler.stop()
