"""Watches, leases and locks with the blocking client, on a kv-node."""

import threading
import time
from collections.abc import Callable
from typing import Any, cast

import pytest
from twisted.internet.defer import Deferred, succeed

from twisted_kv import BadRequest, blocking
from twisted_kv.adapters.blocking_client import BlockingClient
from twisted_kv.adapters.blocking_coordination import Lease, Lock, Watch


@pytest.mark.slow
def test_watches_leases_and_locks(node: str) -> None:
    with blocking.Clerk([node]) as clerk, blocking.Clerk([node]) as other:
        watch = clerk.watch("b/watched/")
        assert watch.started.wait(10)
        other.put("b/watched/1", "x")
        change = next(watch)
        assert change.value == "x" and watch.position and change.position
        closing = threading.Timer(0.1, watch.close)
        closing.start()
        assert list(watch) == [], "closed by another thread"
        closing.join()

        with clerk.lease(ttl=10) as lease:
            clerk.put("b/leased", "x", lease=lease)
            assert not lease.lost.is_set()
        assert clerk.get("b/leased", None) is None

        with clerk.lock("b", ttl=5) as lock:
            tokens = [lock.token]
            waiting = other.lock("b")
            thread = threading.Thread(target=waiting.acquire)
            thread.start()
            time.sleep(0.1)
            assert waiting.token == 0 and thread.is_alive()
            lost = lock.lost
            with pytest.raises(BadRequest, match="one for each holder"):
                lock.acquire()
            assert lock.token == tokens[0] and lock.lost is lost, (
                "another thread that uses this object releases nothing"
            )
        thread.join(10)
        tokens.append(waiting.token)
        assert tokens == sorted(set(tokens)) and not waiting.lost.is_set()
        waiting.release()
        with other.election("b", "node-8"):
            assert clerk.leader("b") == "node-8"
        assert clerk.leader("b") is None
        with clerk.once("b", 60, "node-7") as job:
            assert job.done_by is None and job.seconds_left > 0
        with other.once("b", 60, "node-8") as job:
            assert job.done_by == "node-7"
        with pytest.raises(ZeroDivisionError), clerk.once("c", 60):
            assert 1 / 0
        with other.once("c", 60, "node-8") as job:
            assert job.done_by is None


def test_a_change_that_comes_with_an_interrupt_is_not_lost() -> None:
    class Background:
        interrupts = False

        def _call(self, call: Callable[[Any], Deferred[Any]]) -> Any:
            results: list[Any] = []
            call(None).addCallback(results.append)
            if self.interrupts:
                self.interrupts = False
                raise KeyboardInterrupt
            return results[0]

    class FakeWatch:
        is_closed = False
        started: Deferred[None] = Deferred()

        def __init__(self) -> None:
            self.changes = ["first", "second"]

        def next(self, wait: None) -> Deferred[Any]:
            return succeed(self.changes.pop(0))

        def give_back(self, changes: list[Any]) -> None:
            self.changes[:0] = changes

    background, fake = Background(), cast(Any, FakeWatch())
    watch = Watch(background, None, fake)
    background.interrupts = True
    with pytest.raises(KeyboardInterrupt):
        next(watch)
    assert [next(watch), next(watch)] == ["first", "second"]


def test_a_lock_is_released_also_if_control_c_comes_before_that_has_begun() -> None:
    """The background thread can be busy. The lock would be renewed as long as the process lives."""

    class Fake:
        """A client, and its lock and lease."""

        def __init__(self, *_: Any) -> None:
            self.done: list[str] = []
            self.lost: Deferred[None] = Deferred()

        def acquire(self) -> Deferred[None]:
            return succeed(None)

        def release(self) -> Deferred[None]:
            self.done.append("released")
            return succeed(None)

        def revoke(self) -> Deferred[None]:
            self.done.append("revoked")
            return succeed(None)

        def close(self) -> Deferred[None]:
            return succeed(None)

    class Interrupted(BlockingClient[Any]):
        interrupts = False

        def _call(self, call: Callable[[Any], Deferred[Any]]) -> Any:
            if self.interrupts:
                raise KeyboardInterrupt  # it has not begun
            return super()._call(call)

    go_on = threading.Event()
    with Interrupted(Fake, (), {}) as background:
        fake: Any = background._call(succeed)
        lock, lease = Lock(background, lambda client: client), Lease(background, fake, fake)
        lock.acquire()
        for step in (lock.release, lease.revoke):
            go_on.clear()
            assert background._thread is not None
            background._thread.run(lambda: go_on.wait(20))
            background.interrupts = True
            with pytest.raises(KeyboardInterrupt):
                step()
            background.interrupts = False
            go_on.set()
        background._call(succeed)
        assert fake.done == ["released", "revoked"]


def test_a_forked_child_leaves_locks_leases_and_watches_to_its_parent(run_in_fork: Any) -> None:
    """It has another client. A call with that of the parent would never end, such as at the end of a ``with``."""

    class Fake:
        """A client, and its locks, leases and watches."""

        is_closed = False
        started = lost = property(lambda _: Deferred())

        def __init__(self, *_: Any) -> None:
            self.count = 0

        def do(self, wait: None = None) -> Deferred[Any]:
            self.count += 1
            return succeed(self.count)

        acquire = release = revoke = next = close = do

    background: BlockingClient[Any] = BlockingClient(Fake, (), {})
    with background:
        locked: Any = background._call(succeed)
        leased, watched = Fake(), Fake()
        lock, lease = Lock(background, lambda client: client), Lease(background, locked, cast(Any, leased))
        watch = Watch(background, locked, cast(Any, watched))
        lock.acquire()

        def leave() -> str:
            lock.release()
            lease.revoke()
            with pytest.raises(BadRequest, match="parent"):
                next(watch)
            watch.close()
            counts = locked.count, leased.count, watched.count
            lock.acquire()
            return f"{counts} {lock.wrapped is locked}"

        assert run_in_fork(leave) == "(1, 0, 0) False"
        lock.release()
        assert (locked.count, next(watch)) == (2, 1)


def test_each_request_is_one_call_of_the_background_thread(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []
    with blocking.Clerk([node]) as clerk:
        queue, call = clerk.queue("counted"), clerk._call
        queue.put("job")
        monkeypatch.setattr(clerk, "_call", lambda function: calls.append(function) or call(function))
        with queue.next(), clerk.lease(ttl=10), clerk.lock("counted"):
            assert len(calls) == 3
        assert len(calls) == 6


def test_a_closed_client_has_lost_its_leases(node: str) -> None:
    with blocking.Clerk([node]) as clerk:
        lease = clerk.lease(ttl=10)
        lock = clerk.lock("closed")
        lock.acquire()
    assert lease.lost.wait(5) and lease.is_lost and lock.lost.wait(5) and lock.is_lost


INTERRUPTED = """
import sys
from twisted_kv.blocking import Clerk

clerk = Clerk(sys.argv[1])
for number in range(20):
    lease = clerk.lease(1000)
    clerk.put(f"exit/{number}", "x", lease=lease)
    # As after Ctrl-C, which does not wait for the end.
    clerk._start(lambda _, lease=lease: lease.wrapped.revoke())
"""


@pytest.mark.slow
def test_a_process_ends_when_its_leases_are_revoked(node: str, run: Any) -> None:
    """Others would wait until their time to live is over."""
    run(INTERRUPTED, node)
    with blocking.Clerk(node) as clerk:
        assert clerk.count("exit/") == 0
