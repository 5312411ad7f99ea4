"""What programs, middleware and the integrations for Django and Flask expect of a Dramatiq broker."""

import asyncio
import contextvars
import importlib.util
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import dramatiq
import pytest
from dramatiq.middleware import AsyncIO, TimeLimit

from tests.dramatiq.workers import LIMIT_SECONDS, SteppedWorker, join, wait_until
from twisted_kv.asyncio import Clerk as AsyncioClerk
from twisted_kv.client.calls import transactions
from twisted_kv.common.constants import VALUE_BYTES_DEFAULT
from twisted_kv.dramatiq import Broker
from twisted_kv.dramatiq.delivery import JobDelivery
from twisted_kv.testing import RealStore

pytestmark = pytest.mark.slow


class Sent(dramatiq.Middleware):
    """Records each call of ``after_enqueue``, and its thread."""

    def __init__(self, broker: Broker) -> None:
        self.messages: list[Any] = []
        self.threads: set[threading.Thread] = set()
        broker.add_middleware(self)

    def after_enqueue(self, broker: Broker, message: Any, delay: Any) -> None:
        self.messages.append(message)
        self.threads.add(threading.current_thread())


class LazyActor:
    """Like an actor of Flask-Dramatiq, it keeps the function and calls it directly."""

    def __init__(self, function: Any, broker: Broker, name: str) -> None:
        self.fn, self.actor = function, dramatiq.actor(function, actor_name=name, broker=broker)

    def __call__(self) -> Any:
        return self.fn()


def test_the_url_names_the_controllers(store: RealStore, broker: Broker) -> None:
    own = Broker(url=store.endpoint, middleware=[])
    dramatiq.actor(lambda: None, actor_name="task", broker=own).send()
    own.close()
    assert broker.clerk.queue("default").count() == 1
    with pytest.raises(TypeError, match="not both"):
        Broker(broker.clerk, url=store.endpoint)


def test_a_delayed_message_has_an_eta_that_no_worker_sees(broker: Broker) -> None:
    sent, task, began = Sent(broker), dramatiq.actor(lambda: None, actor_name="task", broker=broker), time.time()
    message = task.send_with_options(delay=3_600_000)
    assert began - 1 <= message.options["eta"] / 1000 - 3600 <= time.time() and sent.messages == [message]
    assert json.loads(broker.clerk.queue("default").jobs()[0].value)["options"] == {} == task.send().options


@pytest.mark.parametrize("how", ["returned", "decoded", "in a transaction"])
def test_a_message_that_is_sent_again_has_only_the_new_delay(broker: Broker, how: str) -> None:
    message = dramatiq.actor(lambda: None, actor_name="task", broker=broker).send_with_options(delay=3_600_000)
    broker.flush("default")
    if how == "in a transaction":
        broker.clerk.transaction(lambda tx: broker.send_in(tx, message))
    else:
        assert broker.enqueue(message if how == "returned" else message.decode(message.encode())).options == {}
    [job] = broker.clerk.queue("default").jobs()
    assert job.state == "waiting" and json.loads(job.value)["options"] == {}


def test_an_eta_that_the_program_has_set_is_stored(broker: Broker) -> None:
    message = dramatiq.actor(lambda: None, actor_name="task", broker=broker).send_with_options(delay=3_600_000)
    broker.flush("default")
    broker.enqueue(message.copy(options={"eta": 17}))
    assert json.loads(broker.clerk.queue("default").jobs()[0].value)["options"] == {"eta": 17}


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize(("count", "size"), [(20, 1_000_000), (70, 1)], ids=["bytes", "steps"])
def test_the_middleware_can_send_more_than_fits_into_one_transaction(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, count: int, size: int, commits: bool
) -> None:
    class FanOut(dramatiq.Middleware):
        def after_process_message(self, broker: Broker, message: Any, **_: Any) -> None:
            for number in range(count):
                part.send(number, "x" * size)

    def split() -> None:
        if commits:
            broker.clerk.transaction(broker.finish_in)

    monkeypatch.setattr(transactions, "STEPS_MAX", 50)
    part = dramatiq.actor(lambda *_: None, actor_name="part", queue_name="parts", broker=broker)
    dramatiq.actor(split, broker=broker).send()
    broker.add_middleware(FanOut())
    sent = Sent(broker)
    SteppedWorker(broker).drain(broker.clerk)
    assert broker.clerk.queue("default").jobs() == [] and broker.clerk.queue("parts").count() == count
    assert [message.args[0] for message in sent.messages] == [*range(count)]


def test_a_fan_out_is_not_repeated_if_its_worker_dies_halfway(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    class FanOut(dramatiq.Middleware):
        def after_process_message(self, broker: Broker, message: Any, **_: Any) -> None:
            for number in orders.pop():
                part.send(number)

    def die(delivery: JobDelivery, job: Any) -> bool:
        if len(delivery._outcome.followers) == len(numbers):
            return execute(delivery, job)  # which is too large
        monkeypatch.setattr(JobDelivery, "_execute", execute)
        delivery.forget()
        return False

    numbers, execute = [*range(35), *range(35)], JobDelivery._execute
    orders = [sorted(numbers, reverse=True), numbers]
    monkeypatch.setattr(transactions, "STEPS_MAX", 50)
    monkeypatch.setattr(JobDelivery, "_execute", die)
    part = dramatiq.actor(lambda _: None, actor_name="part", queue_name="parts", broker=broker)
    dramatiq.actor(lambda: None, actor_name="split", broker=broker).send()
    broker.add_middleware(FanOut())
    sent = Sent(broker)
    SteppedWorker(broker).drain(broker.clerk)
    assert not orders and broker.clerk.queue("parts").count() == len(numbers)
    assert sorted(message.args[0] for message in sent.messages) == sorted(numbers)


def test_finish_in_is_refused_in_a_thread_without_the_context_of_its_task(broker: Broker, start: Any) -> None:
    outcomes: list[BaseException | None] = []

    def task() -> None:
        with ThreadPoolExecutor(1) as pool:
            outcomes.append(pool.submit(broker.clerk.transaction, broker.finish_in).exception())
            in_context = contextvars.copy_context().run
            outcomes.append(pool.submit(in_context, broker.clerk.transaction, broker.finish_in).exception())

    dramatiq.actor(task, broker=broker).send()
    start()
    wait_until(lambda: len(outcomes) == 2)
    assert "copy_context" in str(outcomes[0]) and outcomes[1] is None
    broker.clerk.transaction(broker.finish_in)  # as when a test calls an actor directly


def test_join_can_raise_the_exception_of_a_failed_task(broker: Broker) -> None:
    dramatiq.actor(lambda: {}["missing"], actor_name="task", broker=broker, max_retries=0).send()
    SteppedWorker(broker).drain(broker.clerk)
    broker.join("default"), broker.join("default", fail_fast=False)
    with pytest.raises(KeyError, match="missing"):
        broker.join("default", fail_fast=True)
    elsewhere = Broker(broker.clerk)
    elsewhere.declare_queue("default")
    with pytest.raises(RuntimeError, match="KeyError: 'missing'"):
        elsewhere.join("default", fail_fast=True)
    broker.flush_all()
    broker.join("default", fail_fast=True)


def test_the_middleware_hears_only_of_messages_that_are_stored(store: RealStore, broker: Broker) -> None:
    sent, task = Sent(broker), dramatiq.actor(lambda _: None, actor_name="task", broker=broker)
    names = iter(["conflict", "committed"])

    def conflicting(tx: Any) -> None:
        tx.get("read")
        broker.send_in(tx, task.message(name := next(names)))
        broker.send_in(tx, task.message_with_options(args=["duplicate in a transaction"], job_id="once"))
        if name == "conflict":
            broker.clerk.put("read", "changed")

    async def with_asyncio() -> None:
        async with AsyncioClerk(store.endpoint, timeout=LIMIT_SECONDS) as clerk:
            await clerk.transaction(lambda tx: broker.send_in(tx, task.message("asyncio")))

    task.send_with_options(args=["first"], job_id="once")
    task.send_with_options(args=["duplicate"], job_id="once")
    with pytest.raises(ZeroDivisionError):
        broker.clerk.transaction(lambda tx: broker.send_in(tx, task.message("aborted")) or 1 / 0)
    broker.clerk.transaction(conflicting)
    asyncio.run(with_asyncio())
    assert [message.args[0] for message in sent.messages] == ["first", "committed", "asyncio"]
    assert sent.threads == {threading.current_thread()} and broker.clerk.queue("default").count() == 3


@pytest.mark.parametrize("size", [1, VALUE_BYTES_DEFAULT])
def test_the_middleware_hears_of_the_next_step_of_a_pipeline_if_it_is_stored(broker: Broker, size: int) -> None:
    first = dramatiq.actor(lambda: "x" * size, actor_name="first", broker=broker)
    second = dramatiq.actor(lambda _: None, actor_name="second", broker=broker)
    first.send_with_options(pipe_target=second.message().asdict())
    sent = Sent(broker)
    SteppedWorker(broker).drain(broker.clerk)
    failed = ["ValueTooLarge" in job.error for job in broker.clerk.queue("default").jobs()]
    assert (len(sent.messages), failed) == ((1, []) if size == 1 else (0, [True]))


def test_a_message_from_work_that_outlives_its_task_is_sent(broker: Broker) -> None:
    contexts: list[contextvars.Context] = []
    task = dramatiq.actor(lambda: contexts.append(contextvars.copy_context()), actor_name="task", broker=broker)
    task.send()
    SteppedWorker(broker).drain(broker.clerk)
    contexts[0].run(task.send)
    assert broker.clerk.queue("default").count() == 1


@pytest.mark.parametrize("outer_kind", ["generic", "lazy"])
@pytest.mark.parametrize("inner_kind", ["generic", "perform", "lazy", "itself"])
def test_an_actor_of_any_kind_that_is_called_as_a_function_finishes_no_message(
    broker: Broker, outer_kind: str, inner_kind: str
) -> None:
    counts, calls = [], []

    def finish() -> None:
        broker.clerk.transaction(broker.finish_in)
        counts.append(broker.clerk.queue("default").count())

    def make(kind: str, name: str, function: Any) -> Any:
        if kind == "lazy":
            return LazyActor(function, broker, name)

        class Task(dramatiq.GenericActor):
            Meta = type("Meta", (), {"broker": broker, "actor_name": name})

            def perform(self) -> None:
                function()

        return Task

    def task() -> None:
        calls.append(None)
        if len(calls) == 1:
            {"itself": outer, "perform": getattr(inner, "perform", None)}.get(inner_kind, inner)()
        finish()

    inner, outer = make(inner_kind, "inner", finish), make(outer_kind, "outer", task)
    broker.get_actor("outer").send()
    SteppedWorker(broker).drain(broker.clerk)
    assert counts == [1, 0]


def test_an_async_actor_that_a_task_awaits_finishes_no_message(broker: Broker, start: Any) -> None:
    counts: list[int] = []

    async def finish() -> None:
        broker.clerk.transaction(broker.finish_in)
        counts.append(broker.clerk.queue("default").count())

    async def inner() -> None:
        await finish()

    async def outer() -> None:
        await lazy()
        await finish()

    broker.add_middleware(AsyncIO())
    lazy = LazyActor(inner, broker, "inner")
    dramatiq.actor(outer, broker=broker).send()
    start()
    wait_until(lambda: len(counts) == 2 or counts[:1] == [0])
    assert counts == [1, 0]


def test_a_time_limit_ends_the_wait_for_a_lock(broker: Broker, start: Any) -> None:
    own = Broker(broker.clerk, middleware=[TimeLimit(interval=20), dramatiq.middleware.Retries()])
    own.emit_after("process_boot")
    dramatiq.actor(own.clerk.lock("held").acquire, actor_name="task", broker=own, time_limit=50, max_retries=0).send()
    with broker.clerk.lock("held"):
        start(own)
        join(own)
    assert "TimeLimitExceeded" in broker.clerk.queue("default").jobs()[0].error
    with broker.clerk.lock("held", wait=LIMIT_SECONDS):
        pass


def test_the_connection_error_of_dramatiq_2_0_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    error = type("ConnectionError", (Exception,), {})
    monkeypatch.delitem(vars(dramatiq), "BrokerConnectionError", raising=False)
    monkeypatch.setitem(vars(dramatiq), "ConnectionError", error)
    spec: Any = importlib.util.find_spec("twisted_kv.dramatiq.consumer")
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    assert module._CONNECTION_ERROR is error
