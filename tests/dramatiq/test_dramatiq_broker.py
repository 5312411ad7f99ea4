"""The broker with Dramatiq's own worker, in this process."""

import asyncio
import json
import threading
from datetime import timedelta
from itertools import islice
from typing import Any

import dramatiq
import pytest
from dramatiq.middleware import AsyncIO
from twisted.internet.defer import fail

from tests.dramatiq.workers import AT_ONCE, LIMIT_SECONDS, SteppedWorker, join, wait_until
from twisted_kv import GroupFull, Unavailable
from twisted_kv.blocking import Clerk
from twisted_kv.client.batching.write_batcher import WriteBatcher
from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.common.constants import VALUE_BYTES_DEFAULT
from twisted_kv.dramatiq import Broker
from twisted_kv.state_machine.keys.job_partitions import partition_prefix
from twisted_kv.state_machine.operations import CHANGE_JOB, TRANSACT
from twisted_kv.testing import RealStore


def test_each_task_runs_once_with_its_arguments(broker: Broker, start: Any) -> None:
    done: list[Any] = []
    task = dramatiq.actor(lambda number, word: done.append((number, word)), actor_name="task", broker=broker)
    for number in range(50):
        task.send(number, word="é")
    start(), start()
    join(broker)
    assert sorted(done) == [(number, "é") for number in range(50)]


def test_tasks_and_their_followers_use_all_partitions(broker: Broker) -> None:
    wide, done = Broker(broker.clerk, partitions=4), list[int]()
    first = dramatiq.actor(lambda number: number, actor_name="first", queue_name="wide", broker=wide)
    second = dramatiq.actor(lambda number: done.append(number), actor_name="second", queue_name="wide", broker=wide)
    for number in range(20):
        dramatiq.pipeline([first.message(number), second.message()], broker=wide).run()
    assert [broker.clerk.count(partition_prefix("wide", each) + "value/") for each in range(4)] == [5] * 4
    worker = dramatiq.Worker(wide, worker_timeout=100)
    worker.start()
    try:
        wide.join("wide", timeout=1000 * LIMIT_SECONDS)
        assert sorted(done) == [*range(20)]
    finally:
        worker.stop()


def test_the_store_keeps_delays_and_ids(broker: Broker) -> None:
    task = dramatiq.actor(lambda: None, actor_name="task", broker=broker)
    task.send_with_options(delay=timedelta(hours=1), job_id="only one")
    task.send_with_options(job_id="only one")
    [job] = broker.clerk.queue("default").jobs()
    assert (job.id, job.state, json.loads(job.value)["options"]) == ("only one", "delayed", {}) and job.delay > 3500
    with pytest.raises(dramatiq.QueueJoinTimeout):
        broker.join("default", timeout=1)
    broker.flush_all()
    broker.join("default", timeout=1)
    with pytest.raises(dramatiq.QueueNotFound):
        broker.join("misspelt")


def test_a_message_that_is_given_up_is_a_failed_job_and_gets_all_its_retries_again(broker: Broker, start: Any) -> None:
    runs: list[None] = []

    @dramatiq.actor(broker=broker, max_retries=2, **AT_ONCE)
    def send_mail() -> None:
        runs.append(None)
        raise dramatiq.Retry("no mail server", delay=0)

    send_mail.send_with_options(job_id="mail")
    start()
    queue = broker.clerk.queue("default")
    for count in (3, 6):
        join(broker)
        [job] = queue.jobs()
        assert len(runs) == count and job.state == "failed" and "no mail server" in job.error
        assert (job.id, job.attempts) == ("mail", 3)
        assert "in send_mail" in job.traceback and queue.retry(job.id)


def test_a_retry_that_is_too_large_is_a_failed_job(broker: Broker, start: Any) -> None:
    task = dramatiq.actor(lambda _: 1 / 0, actor_name="task", broker=broker, **AT_ONCE)
    task.send("x" * (VALUE_BYTES_DEFAULT - len(task.message("").encode())))
    start()
    join(broker)
    [job] = broker.clerk.queue("default").jobs()
    assert (job.state, job.attempts) == ("failed", 1) and "ValueTooLarge" in job.error


def test_what_no_actor_can_do_is_a_failed_job(broker: Broker, start: Any) -> None:
    known = dramatiq.actor(lambda: None, actor_name="known", broker=broker)
    queue = broker.clerk.queue("default")
    queue.put(b"\xff", id="1 no message")
    queue.put(known.message().copy(actor_name="unknown").encode(), id="2 no actor")
    queue.put(known.message().copy(queue_name="other").encode(), id="3 is done")
    start()
    join(broker)
    errors = [job.error.partition(":")[0].rpartition(".")[2] for job in queue.jobs()]
    assert errors == ["DecodeError", "ActorNotFound"]


def test_a_message_is_sent_only_if_its_transaction_commits(broker: Broker) -> None:
    task = dramatiq.actor(lambda _: None, actor_name="task", broker=broker)
    with pytest.raises(ZeroDivisionError):
        broker.clerk.transaction(lambda tx: broker.send_in(tx, task.message("never")) or 1 / 0)
    broker.clerk.transaction(lambda tx: broker.send_in(tx, task.message("sent"), delay=60_000))
    assert [(job.state, json.loads(job.value)["args"]) for job in broker.clerk.queue("default").jobs()] == [
        ("delayed", ["sent"])
    ]


@pytest.mark.parametrize("max_retries", [0, 3])
def test_a_task_that_has_finished_its_message_is_not_repeated(broker: Broker, start: Any, max_retries: int) -> None:
    acknowledged = threading.Event()

    class Observer(dramatiq.Middleware):
        after_ack = after_nack = lambda *_: acknowledged.set()

    @dramatiq.actor(broker=broker, max_retries=max_retries, **AT_ONCE)
    def count() -> None:
        broker.clerk.transaction(lambda tx: (tx.increment("counted"), broker.finish_in(tx)))
        raise ValueError("after the commit")

    broker.add_middleware(Observer())
    count.send()
    start()
    assert acknowledged.wait(LIMIT_SECONDS)
    assert (broker.clerk.get("counted"), broker.clerk.queue("default").jobs()) == ("1", [])
    with pytest.raises(ValueError):
        count()  # as a function, it has no message
    assert broker.clerk.get("counted") == "2"


def test_an_actor_that_a_task_calls_as_a_function_finishes_no_message(broker: Broker, start: Any) -> None:
    counts: list[int] = []

    def finish() -> None:
        broker.clerk.transaction(lambda tx: (tx.increment("counted"), broker.finish_in(tx)))
        counts.append(broker.clerk.queue("default").count())

    inner = dramatiq.actor(finish, actor_name="inner", broker=broker)
    dramatiq.actor(lambda: inner() or finish(), actor_name="outer", broker=broker).send()
    start()
    join(broker)
    wait_until(lambda: len(counts) == 2 or counts[:1] == [0])
    assert counts == [1, 0]


@pytest.mark.parametrize("in_thread", [False, True])
def test_an_actor_that_an_async_task_calls_finishes_no_message(broker: Broker, start: Any, in_thread: bool) -> None:
    counts: list[int] = []

    def finish() -> None:
        broker.clerk.transaction(broker.finish_in)
        counts.append(broker.clerk.queue("default").count())

    async def outer() -> None:
        await asyncio.to_thread(inner) if in_thread else inner()
        finish()

    broker.add_middleware(AsyncIO())
    inner, task = dramatiq.actor(finish, broker=broker), dramatiq.actor(outer, broker=broker)
    broker.declare_actor(task)  # as a program does that changes its broker
    task.send()
    start()
    wait_until(lambda: len(counts) == 2 or counts[:1] == [0])
    assert counts == [1, 0]


def test_a_retry_that_the_store_refuses_is_logged(broker: Broker, start: Any, monkeypatch: Any, caplog: Any) -> None:
    runs: list[None] = []

    def fail_once() -> None:
        runs.append(None)
        if len(runs) == 1:
            monkeypatch.setattr(KeyCalls, "transact", lambda *_, **__: fail(GroupFull("there is no room")))
            raise ValueError

    dramatiq.actor(fail_once, broker=broker).send()
    start()
    wait_until(lambda: "may not have been stored: there is no room" in caplog.text)
    monkeypatch.undo()
    join(broker)
    assert len(runs) == 2


def test_a_worker_holds_few_messages_and_gives_them_back_when_it_stops(broker: Broker, start: Any) -> None:
    may_end, queue = threading.Event(), broker.clerk.queue("default")
    task = dramatiq.actor(lambda: None if may_end.wait(LIMIT_SECONDS) else 1 / 0, actor_name="task", broker=broker)
    for _ in range(10):
        task.send()
    worker = start(threads=1)
    wait_until(lambda: worker.work_queue.qsize() == 1 and worker.work_queue.unfinished_tasks == 2)
    assert queue.counts().running == 2
    worker.workers[0].stop()
    may_end.set()
    worker.stop()
    wait_until(lambda: queue.counts().waiting == 9)


def test_a_message_is_finished_whether_its_consumer_is_closed_before_or_after(broker: Broker) -> None:
    task = dramatiq.actor(lambda: None, actor_name="task", broker=broker)
    for _ in range(10):
        task.send()
    consumer, queue = broker.consume("default", prefetch=8, timeout=10), broker.clerk.queue("default")
    first, second = islice(filter(None, consumer), 2)
    assert queue.counts().running == 3
    consumer.ack(first)
    consumer.close()
    assert (queue.counts().running, queue.count()) == (1, 9)
    consumer.ack(second)
    assert (queue.counts().running, queue.count()) == (0, 8)


@pytest.mark.pure
def test_a_full_queue_takes_one_request_for_all_free_places(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    task, sizes = dramatiq.actor(lambda: None, actor_name="task", broker=broker), []
    broker.clerk.transaction(lambda tx: [broker.send_in(tx, task.message()) for _ in range(24)])
    consumer = broker.consume("default", prefetch=8, timeout=10)
    messages = [*islice(filter(None, consumer), 8)]
    encode = WriteBatcher._encode

    def count_changes_of_jobs(batcher: WriteBatcher, calls: list[Any]) -> bytes:
        sizes.append(sum(call.verb == CHANGE_JOB for call in calls))
        return encode(batcher, calls)

    monkeypatch.setattr(WriteBatcher, "_encode", count_changes_of_jobs)
    for message in messages:
        consumer.ack(message)
    assert next(consumer) is not None and next(filter(None, sizes)) == 16
    consumer.close()


@pytest.mark.pure
@pytest.mark.parametrize("commits", [False, True])
def test_one_call_ends_a_step_of_a_pipeline_and_sends_the_next(broker: Broker, monkeypatch: Any, commits: bool) -> None:
    def task() -> None:
        if commits:
            broker.clerk.transaction(broker.finish_in)

    step, verbs = dramatiq.actor(task, broker=broker), []
    step.send_with_options(pipe_target=step.message().asdict())
    worker, encode = SteppedWorker(broker), WriteBatcher._encode
    message = worker.receive()
    monkeypatch.setattr(WriteBatcher, "_encode", lambda *args: verbs.extend(c.verb for c in args[1]) or encode(*args))
    worker.process(message)
    assert [job.state for job in broker.clerk.queue("default").jobs()] == ["waiting"]
    assert verbs == [TRANSACT] * (1 + commits)
    worker.consumer.close()


@pytest.mark.long
@pytest.mark.parametrize("ending", ["retry", "pipeline", "failure"])
def test_what_follows_a_task_survives_an_outage(
    store: RealStore, broker: Broker, start: Any, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    """Dramatiq only logs the error if its middleware cannot send a message, and acknowledges the first one."""
    monkeypatch.setattr(dramatiq.worker, "POST_PROCESS_MESSAGE_RETRY_DELAY_SECS", 0.1)
    followed, has_paused = threading.Event(), threading.Event()
    with Clerk(store.endpoint, timeout=0.5) as impatient:
        own = Broker(impatient, ttl=2)
        follow = dramatiq.actor(lambda *_: followed.set(), actor_name="follow", broker=own)

        @dramatiq.actor(broker=own, max_retries=int(ending == "retry"), on_retry_exhausted="follow", **AT_ONCE)
        def task() -> None:
            if has_paused.is_set():
                return followed.set() if ending == "retry" else None
            store.pause()
            has_paused.set()
            if ending != "pipeline":
                raise ValueError
            return None

        following = {"pipe_target": follow.message().asdict()} if ending == "pipeline" else {}
        broker.enqueue(task.message_with_options(**following))
        worker = start(own)
        assert has_paused.wait(LIMIT_SECONDS)
        for _ in range(5):  # longer than the lease, and than every call of the worker
            with pytest.raises(Unavailable):
                impatient.get("any")
        store.resume()
        assert followed.wait(LIMIT_SECONDS)
        assert all(thread.is_alive() for thread in [*worker.workers, *worker.consumers.values()])
        worker.stop()


def test_the_clerk_must_be_a_blocking_one() -> None:
    with pytest.raises(TypeError, match=r"twisted_kv\.blocking\.Clerk, not str"):
        Broker("tcp:127.0.0.1:1")  # type: ignore[arg-type]
