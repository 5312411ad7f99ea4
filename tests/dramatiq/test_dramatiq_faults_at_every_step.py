"""A worker dies or stalls at each step of a pipeline or a group, and every message still ends as done or failed.

A step ends with each hook of the middleware, and with each call of the worker's Clerk. The seed chooses the
tasks, what each one needs from the one before it, and the prefetch.
"""

import logging
from contextlib import ExitStack
from contextvars import Context
from itertools import count
from random import Random
from typing import Any

import dramatiq
import pytest
from dramatiq.middleware import GroupCallbacks
from dramatiq.rate_limits.backends import StubBackend

from tests.dramatiq.workers import LIMIT_SECONDS, SteppedWorker, expire, wait_until
from twisted_kv.blocking import Clerk, KVError
from twisted_kv.dramatiq import Broker
from twisted_kv.testing import RealStore

TASKS = 3


class Trial:
    """One run, in which the first worker suffers the fault at one step."""

    def __init__(self, store: RealStore, stack: ExitStack, seed: int, fault: str, faulty_step: int) -> None:
        self.observer, self._own, self._other = (
            stack.enter_context(Clerk(store.endpoint, timeout=LIMIT_SECONDS)) for _ in range(3)
        )
        self.observer.delete_prefix("", everything=True)
        self.queue = self.observer.queue("default")
        self.has_struck = False
        self._fault, self._steps_left, self._jobs, self._barriers = fault, faulty_step, [], StubBackend()
        random = Random(seed)
        self._prefetch = random.choice([1, 4])
        self.uses_result = [random.random() < 0.5 for _ in range(TASKS)]
        self._raises_once = [random.random() < 0.3 for _ in range(TASKS)]
        self.first, self.second = self._make_broker(self._own), self._make_broker(self._other)

    def _make_broker(self, clerk: Clerk) -> Broker:
        broker = Broker(clerk)
        broker.add_middleware(GroupCallbacks(self._barriers))

        @dramatiq.actor(broker=broker)
        def task(number: int, *piped: Any) -> int:
            if number < TASKS and self._raises_once[number]:
                self._raises_once[number] = False
                raise dramatiq.Retry(delay=0)
            clerk.transaction(lambda tx: (tx.append(f"ran/{number}", f"{[*piped]}"), broker.finish_in(tx)))
            return 10 + number

        return broker

    def run(self) -> None:
        """Work until the queue has only failed jobs."""
        call, self._is_active = self._own._call, True
        self._own._call = lambda function: self._around(call, function)  # type: ignore[method-assign]
        for name in ("emit_before", "emit_after"):
            emit = getattr(self.first, name)
            setattr(self.first, name, lambda *args, emit=emit, **kwargs: self._around(emit, *args, **kwargs))
        worker = SteppedWorker(self.first, self._prefetch)
        on_take = worker.consumer._queue._on_take
        worker.consumer._queue._on_take = lambda job: (self._jobs.append(job), on_take(job))
        wait_until(lambda: (self.has_struck and self._fault == "death") or not (worker.step() or self.queue.count()))
        self._is_active = False
        worker.consumer.close()

    def _around(self, function: Any, *args: Any, **kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        self._step()
        return result

    def _step(self) -> None:
        self._steps_left -= 1
        if self._steps_left != -1 or not self._is_active:
            return
        self._expire_jobs()
        if self._fault == "death":
            self._own.close()
            self.first.middleware.clear()
        if self._fault != "stall":
            worker = SteppedWorker(self.second, self._prefetch)
            # The Clerk of the stalled worker still runs, and may take one more job.
            Context().run(wait_until, lambda: not (worker.step() or self._expire_jobs() or self.queue.count()))
            worker.consumer.close()
        self.has_struck = True

    def _expire_jobs(self) -> None:
        while self._jobs:
            job = self._jobs.pop()
            try:
                expire(self.observer, job)
            except KVError:
                assert self._fault == "death"  # the closed Clerk has ended the lease


def trials(store: RealStore, seed: int, fault: str) -> Any:
    """Yield a trial for each step, until one has too few steps."""
    for step in count():
        with ExitStack() as stack:
            yield (trial := Trial(store, stack, seed, fault, step))
        if not trial.has_struck:
            assert step > 6 * TASKS
            return


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL + 1)


FAULTS = ["death", "stall", "stall while another worker takes over"]


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_a_pipeline_ends_and_writes_exactly_once(store: RealStore, new_seed: int, fault: str) -> None:
    for trial in trials(store, new_seed, fault):
        task = trial.second.get_actor("task")
        steps = [task.message_with_options(args=(n,), pipe_ignore=not trial.uses_result[n]) for n in range(TASKS)]
        dramatiq.pipeline(steps, broker=trial.second).run()
        trial.run()
        expected = [f"{[9 + n] if n and trial.uses_result[n] else []}" for n in range(TASKS)]
        ran = [value for _, value in trial.observer.items("ran/")]
        if failed := trial.queue.jobs():
            [job] = failed
            assert job.state == "failed" and "the result is gone" in job.error and trial.uses_result[len(ran)]
            assert ran == expected[: len(ran)] and fault != "stall"
            expected[len(ran)] = "[None]"
            trial.queue.retry_all()
            SteppedWorker(trial.second).drain(trial.observer)
        assert [value for _, value in trial.observer.items("ran/")] == expected and not trial.queue.jobs()


@pytest.mark.long
@pytest.mark.parametrize("fault", FAULTS)
def test_a_group_ends_and_its_callback_runs(store: RealStore, new_seed: int, fault: str) -> None:
    for trial in trials(store, new_seed, fault):
        task = trial.second.get_actor("task")
        group = dramatiq.group([task.message(number) for number in range(TASKS)], broker=trial.second)
        group.add_completion_callback(task.message(TASKS))
        group.run()
        trial.run()
        ran = [trial.observer.entry(f"ran/{number}") for number in range(TASKS + 1)]
        assert [entry.value for entry in ran] == ["[]"] * (TASKS + 1) and not trial.queue.jobs()
