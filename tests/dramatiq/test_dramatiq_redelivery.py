"""What becomes of a message whose worker has died or stalled."""

import json
import threading
from collections.abc import Iterator
from typing import Any

import dramatiq
import pytest
from dramatiq.middleware import GroupCallbacks, SkipMessage
from dramatiq.rate_limits.backends import StubBackend as Barriers
from dramatiq.results import Results
from dramatiq.results.backends import StubBackend
from twisted.internet.defer import fail

from tests.dramatiq.workers import AT_ONCE, LIMIT_SECONDS, SteppedWorker, expire, wait_until
from twisted_kv.blocking import BadRequest, LeaseLost, OutcomeUnknown, Unavailable
from twisted_kv.client.calls.router import Router
from twisted_kv.client.coordination.job_queue import JobQueue
from twisted_kv.common.constants import VALUE_BYTES_DEFAULT
from twisted_kv.dramatiq import Broker
from twisted_kv.dramatiq.stored_messages import StoredMessage
from twisted_kv.dramatiq.task_gate import TaskGate

pytestmark = pytest.mark.slow


@pytest.fixture
def worker(broker: Broker) -> Iterator[SteppedWorker]:
    broker.declare_queue("default")
    yield (worker := SteppedWorker(broker))
    worker.consumer.close()


def actor(broker: Broker, function: Any, name: str = "task", **options: Any) -> Any:
    return dramatiq.actor(function, actor_name=name, broker=broker, **options)


def jobs(broker: Broker) -> Any:
    return broker.clerk.queue("default").jobs()


def commit(broker: Broker) -> None:
    broker.clerk.transaction(lambda tx: (tx.increment("committed"), broker.finish_in(tx)))


def die_during_task(broker: Broker, *, after_middleware: bool = False) -> Any:
    """Let a worker run the next task without acknowledging it."""
    worker = SteppedWorker(broker)
    message = worker.receive()
    broker.emit_before("process_message", message)
    result = broker.get_actor(message.actor_name)(*message.args)
    if after_middleware:
        broker.emit_after("process_message", message, result=result)
    expire(broker.clerk, message.job)
    broker.emit_before("ack", message)
    broker._gate.leave(message)
    worker.consumer.close()
    return message, result


def lose_deliveries(broker: Broker, count: int) -> None:
    """Let workers die that have only prefetched all messages."""
    queue = broker.clerk.queue("default")
    for _ in range(count):
        for job in [queue.next() for _ in range(queue.count())]:
            job.give_back()


@pytest.mark.parametrize("ending", ["success", "retry", "failure", "commit"])
def test_a_late_outcome_counts(broker: Broker, worker: SteppedWorker, ending: str) -> None:
    runs: list[None] = []

    def task() -> None:
        runs.append(None)
        expire(broker.clerk, message.job)
        if ending == "commit":
            commit(broker)
        elif ending != "success":
            raise ValueError("too late")

    actor(broker, task, max_retries=int(ending == "retry"), min_backoff=1e6).send()
    worker.process(message := worker.receive())
    worker.consumer.close()
    found = [(job.state, json.loads(job.value)["options"].get("retries")) for job in jobs(broker)]
    assert found == {"retry": [("delayed", 1)], "failure": [("failed", None)]}.get(ending, []) and len(runs) == 1


@pytest.mark.parametrize("commits", [False, True])
def test_a_worker_that_takes_its_own_running_task_again_runs_it_once(broker: Broker, commits: bool) -> None:
    runs: list[None] = []

    def task() -> None:
        runs.append(None)
        expire(broker.clerk, message.job)
        wait_until(lambda: worker.step() or message.job.attempt == 2)
        if commits:
            commit(broker)

    actor(broker, task).send()
    worker = SteppedWorker(broker, prefetch=2)
    worker.process(message := worker.receive())
    worker.drain(broker.clerk)
    assert (len(runs), jobs(broker), broker.clerk.get("committed")) == (1, [], "1" * commits)


def test_an_outcome_that_was_too_late_counts_when_the_job_comes_back(broker: Broker, worker: SteppedWorker) -> None:
    """Otherwise workers that hold the GIL for longer than the time to live take the job from each other."""
    others: list[Any] = []

    def task() -> None:
        expire(broker.clerk, message.job)
        others.append(broker.clerk.queue("default").next())

    actor(broker, task).send()
    worker.process(message := worker.receive())
    assert not worker.step() and [job.state for job in jobs(broker)] == ["running"]
    expire(broker.clerk, others[0])
    worker.drain(broker.clerk)
    assert (len(others), jobs(broker)) == (1, [])


def test_a_task_whose_commit_was_refused_runs_again_without_using_a_retry(broker: Broker) -> None:
    runs: list[None] = []

    def task() -> None:
        runs.append(None)
        if len(runs) > 1:
            return commit(broker)
        expire(broker.clerk, message.job)
        with broker.clerk.queue("default").next() as other:
            try:
                return commit(broker)
            finally:
                other.give_back()

    actor(broker, task, max_retries=0).send()
    worker = SteppedWorker(broker)
    worker.process(message := worker.receive())
    worker.drain(broker.clerk)
    assert (len(runs), jobs(broker), broker.clerk.get("committed")) == (2, [], "1")


def test_a_finish_is_repeated_after_an_outage(broker: Broker, worker: SteppedWorker, monkeypatch: Any) -> None:
    runs: list[None] = []
    actor(broker, lambda: runs.append(None)).send()
    monkeypatch.setattr(JobQueue, "_remove", lambda *_: fail(Unavailable("the lease has ended during an outage")))
    worker.drain(broker.clerk)
    assert (len(runs), jobs(broker)) == (1, [])


def test_a_worker_does_not_start_a_message_that_it_has_lost(broker: Broker, worker: SteppedWorker) -> None:
    seen: list[str] = []

    class Observer(dramatiq.Middleware):
        before_process_message = after_skip_message = before_ack = after_ack = lambda *_: seen.append("middleware")

    broker.add_middleware(Observer())
    actor(broker, lambda: seen.append("task")).send()
    message = worker.receive()
    expire(broker.clerk, message.job)
    worker.process(message)
    assert seen == []
    wait_until(lambda: [(job.state, job.attempts) for job in jobs(broker)] == [("waiting", 0)])


def test_the_default_time_to_live_outlasts_thirty_seconds_with_the_gil(broker: Broker, worker: SteppedWorker) -> None:
    actor(broker, lambda: None).send()
    assert worker.receive().claim.lease.ttl * 3 / 4 > 30 + 10


def test_a_message_that_kills_its_workers_fails_and_its_neighbours_complete(broker: Broker) -> None:
    broker, done = Broker(broker.clerk, deliveries_max=3, failed_ttl=1000), []
    actor(broker, lambda: done.append("deadly"), "deadly").send_with_options(job_id="deadly")
    actor(broker, lambda: done.append("harmless"), "harmless").send()
    lose_deliveries(broker, 2)
    assert die_during_task(broker)[0].is_alone
    lose_deliveries(broker, 5)
    SteppedWorker(broker).drain(broker.clerk)
    [job] = jobs(broker)
    assert done == ["deadly", "harmless"] and (job.id, job.state) == ("deadly", "failed")
    assert "used its deliveries" in job.error
    assert all(0 < broker.clerk.entry(key).ttl <= 1060 for key in broker.clerk.keys("queue/{default}/failed"))
    broker.clerk.queue("default").retry_all()
    SteppedWorker(broker).drain(broker.clerk)
    assert (done[2:], jobs(broker)) == (["deadly"], [])


def test_only_the_last_delivery_runs_alone_and_is_finished_at_once(broker: Broker, worker: SteppedWorker) -> None:
    actor(broker, lambda: None).send()
    lose_deliveries(broker, 3)
    assert not die_during_task(broker)[0].is_alone
    worker.process(message := worker.receive())
    assert message.is_alone and jobs(broker) == []


def test_a_task_that_runs_alone_waits_for_the_others_and_they_for_it() -> None:
    gate, order, first = TaskGate(drain_seconds=LIMIT_SECONDS), [], object()

    def run(name: str) -> None:
        gate.enter(name, alone=name == "alone")
        order.append(name)

    gate.enter(first, alone=False)
    threads = [threading.Thread(target=run, args=[name]) for name in ("alone", "later")]
    for number, thread in enumerate(threads, 1):
        thread.start()
        wait_until(lambda number=number: len(gate._changed._waiters) == number or order)
    assert order == []
    gate.leave(first)
    threads[0].join()
    wait_until(lambda: gate._changed._waiters or len(order) == 2)
    assert order == ["alone"]
    gate.leave("alone")
    threads[1].join()


@pytest.mark.parametrize("waiting", ["an earlier task", "the task that runs alone"])
def test_a_task_can_wait_for_another_during_a_last_delivery(waiting: str) -> None:
    gate = TaskGate(drain_seconds=0.01, alone_seconds=0.01)

    def enter(name: str) -> threading.Thread:
        thread = threading.Thread(target=gate.enter, args=[name], kwargs={"alone": name == "alone"}, daemon=True)
        thread.start()
        return thread

    if waiting == "an earlier task":
        enter("earlier").join()
    alone = enter("alone")
    wait_until(lambda: gate._exclusive is not None)
    awaited = enter("awaited")
    wait_until(lambda: not awaited.is_alive())
    gate.leave("earlier")
    assert waiting != "an earlier task" or alone.is_alive()
    gate.leave("awaited")
    wait_until(lambda: not alone.is_alive())


def test_retries_are_not_lost_deliveries(broker: Broker, worker: SteppedWorker) -> None:
    class Postponing(dramatiq.Middleware):
        def after_process_message(self, broker: Broker, message: Any, **_: Any) -> None:
            broker.enqueue(message)

    broker.add_middleware(Postponing())
    actor(broker, lambda: None).send()
    for _ in range(7):
        worker.process(message := worker.receive())
        assert not message.is_alone and message.options == {}


def test_the_retries_of_older_workers_are_not_lost_deliveries() -> None:
    message = dramatiq.Message("default", "task", (), {}, {"retries": 2})
    assert StoredMessage(message).lost_deliveries(4) == 1
    last = StoredMessage(message).at(7, is_last=True)
    retried = last._replace(message=message.copy(options={"retries": 3}))
    assert last.has_had_last_delivery(8) and not retried.has_had_last_delivery(9) and retried.lost_deliveries(9) == 0


@pytest.mark.parametrize("deliveries_max", [1, 2.5, True])
def test_the_limit_of_deliveries_is_checked(broker: Broker, deliveries_max: Any) -> None:
    with pytest.raises(BadRequest, match="at least 2"):
        Broker(broker.clerk, deliveries_max=deliveries_max)


@pytest.mark.parametrize("follow_up", ["pipe_target", "on_success"])
@pytest.mark.parametrize("result", ["gone", "annotated", "stored"])
def test_what_follows_a_commit_continues_or_fails_visibly(broker: Broker, follow_up: str, result: str) -> None:
    def task() -> Any:
        commit(broker)
        return None if result == "annotated" else "receipt"

    task.__annotations__["return"] = None if result == "annotated" else str
    got: list[Any] = []
    broker.add_middleware(Results(backend=(backend := StubBackend())))
    follow = actor(broker, lambda *args: got.append(args[-1]), "follow")
    target = follow if follow_up == "on_success" else follow.message().asdict()
    actor(broker, task, store_results=result == "stored").send_with_options(**{follow_up: target})
    message, value = die_during_task(broker)
    if result == "stored":
        backend.store_result(message, value, 100_000)
    [job] = jobs(broker)
    assert json.loads(job.value)["actor_name"] not in broker.actors, "a worker of version 0.3 would run it again"
    SteppedWorker(broker).drain(broker.clerk)
    if result == "gone":
        assert got == [] and "the result is gone" in jobs(broker)[0].error
        broker.clerk.queue("default").retry_all()
        SteppedWorker(broker).drain(broker.clerk)
    assert (got, jobs(broker), broker.clerk.get("committed")) == (["receipt" if result == "stored" else None], [], "1")


def run_group(broker: Broker, size: int, barriers: Barriers) -> list[str]:
    """Send a group of identical messages. Return a list that gets the number of commits at each callback."""
    seen: list[str] = []
    broker.add_middleware(GroupCallbacks(barriers))
    group = dramatiq.group([actor(broker, lambda: commit(broker)).message()] * size, broker=broker)
    group.add_completion_callback(actor(broker, lambda: seen.append(broker.clerk.get("committed")), "done").message())
    group.run()
    return seen


@pytest.mark.parametrize("size", [1, 3])
def test_a_group_counts_a_redelivered_member_once(broker: Broker, size: int) -> None:
    seen = run_group(broker, size, Barriers())
    die_during_task(broker, after_middleware=True)
    SteppedWorker(broker).drain(broker.clerk)
    assert (seen, jobs(broker)) == ([str(size)], [])


@pytest.mark.parametrize("dies", [False, True])
def test_a_member_that_may_not_have_been_counted_fails_visibly(broker: Broker, monkeypatch: Any, dies: bool) -> None:
    seen = run_group(broker, 2, barriers := Barriers())
    monkeypatch.setattr(barriers, "decr", lambda *_: monkeypatch.undo() or 1 / 0)
    if dies:
        die_during_task(broker, after_middleware=True)
    SteppedWorker(broker).drain(broker.clerk)
    [job] = jobs(broker)
    assert seen == [] and ("while counting it" if dies else "ZeroDivisionError") in job.error
    broker.clerk.queue("default").retry_all()
    SteppedWorker(broker).drain(broker.clerk)
    assert (seen, jobs(broker)) == (["2"], [])


@pytest.mark.parametrize("postpones", [False, True])
def test_the_middleware_of_other_packages_runs_after_a_commit(broker: Broker, postpones: bool) -> None:
    ended, refusals = [], []

    class Workflow(dramatiq.Middleware):
        def before_process_message(self, broker: Broker, message: Any) -> None:
            if refusals:
                broker.enqueue(message)
                raise refusals.pop()

        def after_process_message(self, broker: Broker, message: Any, **_: Any) -> None:
            ended.append(message.actor_name)

    broker.add_middleware(Workflow())
    runs: list[None] = []
    actor(broker, lambda: runs.append(None) or commit(broker)).send()
    die_during_task(broker)
    refusals += [SkipMessage()] * postpones
    SteppedWorker(broker).drain(broker.clerk)
    assert (ended, len(runs), jobs(broker)) == (["task"], 1, [])


@pytest.mark.parametrize("trouble", ["exception", "second commit", "unknown outcome", "result is no JSON"])
def test_trouble_after_a_commit_leaves_a_failed_job(broker: Broker, monkeypatch: Any, trouble: str) -> None:
    def lose_answer(router: Router, *args: Any) -> Any:
        async def commit_and_fail() -> None:
            monkeypatch.undo()
            await router.transact(*args)
            raise OutcomeUnknown("the answer is lost")

        return commit_and_fail()

    def task() -> Any:
        if trouble == "unknown outcome":
            monkeypatch.setattr(Router, "transact", lose_answer)
        commit(broker)
        if trouble == "second commit":
            with pytest.raises(LeaseLost):
                commit(broker)
        return object() if trouble == "result is no JSON" else 1 / 0

    follow = actor(broker, lambda _: None, "follow")
    actor(broker, task, **AT_ONCE).send_with_options(pipe_target=follow.message().asdict())
    SteppedWorker(broker).drain(broker.clerk)
    [job] = jobs(broker)
    error = {"unknown outcome": "the result is gone", "result is no JSON": "TypeError"}.get(trouble, "ZeroDivision")
    assert job.state == "failed" and error in job.error and broker.clerk.get("committed") == "1"


@pytest.mark.parametrize("dies", [False, True])
def test_a_message_of_the_maximum_size_can_commit(broker: Broker, dies: bool) -> None:
    followed: list[None] = []
    follow = actor(broker, lambda: followed.append(None), "follow")
    task = actor(broker, lambda _: commit(broker), pipe_ignore=True, max_retries=0)
    message = task.message_with_options(args=("",), pipe_target=follow.message().asdict())
    broker.enqueue(message.copy(args=("x" * (VALUE_BYTES_DEFAULT - len(message.encode())),)))
    if dies:
        die_during_task(broker)
    SteppedWorker(broker).drain(broker.clerk)
    assert (broker.clerk.get("committed"), len(followed), len(jobs(broker))) == ("1", 1, 0)


def test_a_stopping_worker_uses_no_delivery_of_the_messages_that_it_has_not_started(broker: Broker, start: Any) -> None:
    may_end = threading.Event()
    task = actor(broker, lambda: None if may_end.wait(LIMIT_SECONDS) else 1 / 0)
    task.send(), task.send()
    worker = start(threads=1)
    wait_until(lambda: worker.work_queue.qsize() == 1 and worker.work_queue.unfinished_tasks == 2)
    worker.workers[0].stop()
    may_end.set()
    worker.stop()
    assert [job.attempts for job in jobs(broker)] == [0]
