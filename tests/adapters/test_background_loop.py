import gc
import inspect
import threading
from collections import deque
from typing import Any

import pytest

from twisted_kv.adapters import background_loop


class User:
    """A user of the loop."""

    def __init__(self) -> None:
        self.abandoned = False

    def _close_after_fork(self) -> None:
        self.abandoned = True


def run_all(thread: background_loop.LoopThread, *functions: Any) -> None:
    """Run the functions in the thread, and wait for them."""
    done = threading.Event()
    for function in functions:
        assert thread.run(function)
    assert thread.run(done.set)
    assert done.wait(10)


def test_one_thread_serves_all_users_until_the_last_one_leaves() -> None:
    before = set(threading.enumerate())
    first, second = User(), User()
    thread = background_loop.acquire(first)
    assert background_loop.acquire(second) is thread
    [background] = set(threading.enumerate()) - before
    assert background.daemon
    background_loop.release(first, thread)
    background_loop.release(first, thread)
    run_all(thread)
    background_loop.release(second, thread)
    assert set(threading.enumerate()) == before
    assert thread.loop.is_closed()
    assert thread.run(lambda: None) is False

    other = background_loop.acquire(first)
    assert other is not thread
    background_loop.release(first, thread)
    run_all(other)
    background_loop.release(first, other)


def test_a_deleted_user_does_not_keep_the_thread() -> None:
    first, second = User(), User()
    thread = background_loop.acquire(first)
    background_loop.acquire(second)
    del second
    gc.collect()
    background_loop.release(first, thread)
    assert thread.loop.is_closed()


def test_functions_queued_together_run_in_one_loop_iteration_and_in_order() -> None:
    """So the calls of many threads share a request."""
    user = User()
    thread = background_loop.acquire(user)
    done: list[Any] = []
    turns: list[int] = []
    asked = threading.Event()

    def first() -> None:
        thread.loop.call_soon(turns.append, 0)
        assert asked.wait(10)

    thread.run(first)
    for number in range(100):
        thread.run(lambda number=number: (done.append(number), thread.loop.call_soon(turns.append, number)))
    asked.set()
    run_all(thread)
    run_all(thread)
    background_loop.release(user, thread)
    assert done == list(range(100))
    assert turns == [0, *range(100)]


def test_a_call_can_interrupt_another_one_at_any_place() -> None:
    """A signal handler that makes a call would wait for ever if it relied on the interrupted one to wake the loop."""

    class Interrupted(deque):
        def append(self, function: Any) -> None:
            super().append(function)
            if not answered:
                answered.append(False)
                done = threading.Event()
                thread.run(done.set)
                answered[0] = done.wait(10)

    user, answered = User(), list[bool]()
    thread = background_loop.acquire(user)
    thread._queue = Interrupted()
    run_all(thread)
    background_loop.release(user, thread)
    assert answered == [True]


def test_a_call_can_interrupt_the_start_of_the_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = User(), User()
    inner: list[background_loop.LoopThread] = []

    class Interrupted(background_loop.LoopThread):
        def __init__(self) -> None:
            if not inner:
                monkeypatch.undo()
                inner.append(background_loop.acquire(second))
            super().__init__()

    monkeypatch.setattr(background_loop, "LoopThread", Interrupted)
    thread = background_loop.acquire(first)
    assert [thread] == inner
    run_all(thread)
    background_loop.release(first, thread)
    background_loop.release(second, thread)


def test_a_function_that_fails_does_not_stop_the_others(logged_errors: list[dict[str, Any]]) -> None:
    user = User()
    thread = background_loop.acquire(user)
    go_on = threading.Event()
    thread.run(lambda: go_on.wait(10))
    thread.run(lambda: {}["no such work"])
    threading.Timer(0, go_on.set).start()
    run_all(thread)
    background_loop.release(user, thread)
    assert logged_errors.pop()["log_failure"].check(KeyError)


def test_the_thread_must_not_wait_for_itself() -> None:
    user = User()
    thread = background_loop.acquire(user)
    thread.check_caller()
    errors: list[Exception] = []

    def work() -> None:
        try:
            thread.check_caller()
        except RuntimeError as error:
            errors.append(error)

    run_all(thread, work)
    background_loop.release(user, thread)
    assert "from within the thread" in str(errors[0])


def test_a_forked_child_starts_its_own_thread(run_in_fork: Any) -> None:
    """Another thread may have held the lock during the fork, and does not exist in the child."""
    user = User()
    thread = background_loop.acquire(user)

    def use_loop() -> str:
        other = background_loop.acquire(User())
        run_all(other)
        return f"{thread.belongs_to_parent} {user.abandoned} {other is thread}"

    with background_loop._this_process().lock:
        assert run_in_fork(use_loop) == "True True False"
    assert not (thread.belongs_to_parent or user.abandoned)
    run_all(thread)
    background_loop.release(user, thread)


def keep_busy() -> None:
    """Return while the background thread is busy. Runs as a program of its own."""
    import threading

    from twisted_kv.adapters import background_loop

    thread = background_loop.acquire(User())
    working = threading.Event()

    def work() -> None:
        working.set()
        thread.loop.call_soon(work)

    thread.run(work)
    working.wait()


@pytest.mark.slow
def test_a_busy_thread_does_not_keep_the_process_alive(run: Any) -> None:
    assert run("\n".join([inspect.getsource(User), inspect.getsource(keep_busy), "keep_busy()"])) == ""


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Any:
    yield
    assert background_loop._this_process().thread is None
