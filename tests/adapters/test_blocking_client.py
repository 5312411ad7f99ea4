import gc
import os
import signal
import subprocess
import sys
import threading
import traceback
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor, wait
from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, succeed

from twisted_kv.adapters import background_loop
from twisted_kv.adapters.blocking_client import BlockingClient, as_blocking
from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.errors import Closed, KeyTooLong, Unavailable, WrongType
from twisted_kv.transport.protocol import KV_WRITE

SECONDS = 20.0


class FakeClient:
    """A Deferred client whose calls are settled by the test."""

    def __init__(self, controllers: Any, reactor: Any) -> None:
        self.calls: list[Any] = []
        self.started = threading.Semaphore(0)
        self.cancelled = threading.Semaphore(0)
        self.closed = threading.Event()

    def wait(self, key: str, *, timeout: float = 1.0) -> Deferred[Any]:
        """Fires when the test settles the call."""
        call: Deferred[Any] = Deferred(lambda _: self.cancelled.release())
        self.calls.append(call)
        self.started.release()
        return call

    def answer(self, value: Any) -> Deferred[Any]:
        """Fires at once."""
        return succeed(value)

    def refuse(self) -> Deferred[None]:
        """Fails at once."""
        return fail(KeyTooLong("5000 bytes"))

    def close(self) -> Deferred[None]:
        """Ends the calls in flight."""
        self.closed.set()
        for call in self.calls:
            if not call.called:
                call.errback(Closed("this Clerk was closed"))
        return succeed(None)


class FakeBlockingClient(BlockingClient[FakeClient]):
    hold = as_blocking(FakeClient.wait)
    answer = as_blocking(FakeClient.answer)
    refuse = as_blocking(FakeClient.refuse)

    def __init__(self) -> None:
        super().__init__(FakeClient, (), {})

    @property
    def wrapped(self) -> FakeClient:
        assert self._client is not None
        return self._client.wrapped


def in_thread(work: Any, *arguments: Any) -> Future[Any]:
    """Return the future result of a function that runs in its own thread."""
    pool = ThreadPoolExecutor(1)
    future = pool.submit(work, *arguments)
    pool.shutdown(wait=False)
    return future


def count_threads() -> int:
    """Return the number of background threads."""
    return sum(thread.name == "twisted-kv" for thread in threading.enumerate())


@pytest.fixture
def client() -> Any:
    with FakeBlockingClient() as client:
        assert client.answer("started") == "started"
        yield client
    assert background_loop._this_process().thread is None


def test_every_kind_of_call_in_a_script(node: str) -> None:
    with Clerk([node]) as clerk, ControllerClerk([node]) as admin:
        assert count_threads() == 0
        clerk.put("k", "v")
        clerk.append("k", "w")
        assert clerk.get("k") == "vw"
        assert clerk.put_hash("k", "x") == "vw"
        assert clerk.delete("k") is True
        assert clerk.get("k", default=None) is None
        clerk.put("blob", b"\xff")
        assert clerk.get("blob") == b"\xff"
        assert clerk.configuration().num == admin.query().num == 1
        assert admin.probe([node])[node] is not None
        with pytest.raises(WrongType):
            clerk.append("blob", "text")
        puts = [clerk.futures.put(f"many/{n}", str(n)) for n in range(300)]
        assert [put.result(SECONDS) for put in puts] == [None] * 300
        scanned = clerk.futures.items("many/1", limit=3), clerk.futures.keys("many/", reverse=True, limit=1)
        assert scanned[0].result(SECONDS) == [("many/1", "1"), ("many/10", "10"), ("many/100", "100")]
        assert scanned[1].result(SECONDS) == ["many/99"]
        assert clerk.futures.leader("nobody").result(SECONDS) is None
        with pytest.raises(WrongType):
            clerk.futures.keys(7).result(SECONDS)  # type: ignore[arg-type]
        with ThreadPoolExecutor(16) as pool:
            assert list(pool.map(clerk.get, [f"many/{n}" for n in range(300)])) == [str(n) for n in range(300)]
        assert count_threads() == 1
    assert count_threads() == 0


@pytest.mark.pure
def test_the_keys_of_a_scan_can_be_passed_to_calls_on_many_keys(node: str) -> None:
    with Clerk([node]) as clerk:
        clerk.put_many({"scanned/a": "1", "scanned/b": "2"})
        assert clerk.futures.get_many(clerk.keys("scanned/")).result() == {"scanned/a": "1", "scanned/b": "2"}
        assert clerk.delete_many(keys=clerk.keys("scanned/")) == 2


def test_the_function_of_an_update_runs_in_the_thread_of_the_caller(node: str) -> None:
    """It can take long, which would stop all other calls and the renewal of locks, and can use the Clerk."""
    with Clerk([node]) as clerk:

        def changed(old: str | None) -> str | None:
            threads.append(threading.current_thread())
            if len(threads) == 1:
                clerk.put("update/sum", "2")
            return None if old == "2+1" else f"{old}+{clerk.get('update/one')}"

        threads: list[threading.Thread] = []
        clerk.put("update/one", "1")
        assert clerk.update("update/sum", changed) == "2+1" == clerk.get("update/sum")
        assert threads == [threading.current_thread()] * 2, "again, since the key has changed meanwhile"
        assert clerk.update("update/sum", changed) is None is clerk.get("update/sum", None)
        with pytest.raises(WrongType, match="a timeout must be"):
            clerk.update("update/sum", changed, timeout="5")  # type: ignore[arg-type]


@pytest.mark.pure
def test_calls_of_many_threads_share_a_request(node: str) -> None:
    with Clerk([node]) as clerk:
        clerk.put("k", "")
        assert clerk._client is not None
        thread, link = clerk._thread, next(iter(clerk._client.wrapped._store_link.network._connections.values()))
        sent: list[str] = []
        call = link.call
        link.call = lambda verb, *rest: sent.append(verb) or call(verb, *rest)
        all_here, busy, go_on = threading.Barrier(21), threading.Event(), threading.Event()
        thread.run(lambda: (busy.set(), go_on.wait(SECONDS)))
        assert busy.wait(SECONDS)

        def put(number: int) -> None:
            future = clerk.futures.put("k", str(number))
            all_here.wait(SECONDS)
            future.result(SECONDS)

        with ThreadPoolExecutor(20) as pool:
            puts = [pool.submit(put, number) for number in range(20)]
            all_here.wait(SECONDS)
            go_on.set()
            for each in puts:
                each.result(SECONDS)
        assert sent.count(KV_WRITE) == 1


def test_control_c_cancels_a_call_at_once(client: FakeBlockingClient) -> None:
    interrupted: list[int] = []

    def handler(signum: int, frame: Any) -> None:
        """Raise KeyboardInterrupt like Python's own handler, but once and only while the main thread waits."""
        waiting = any(above.f_code is BlockingClient._call.__code__ for above, _ in traceback.walk_stack(frame))
        if waiting and not interrupted:
            interrupted.append(signum)
            raise KeyboardInterrupt

    def interrupt() -> None:
        assert client.wrapped.started.acquire(timeout=SECONDS)
        while not client.wrapped.cancelled.acquire(timeout=0.02):
            os.kill(os.getpid(), signal.SIGINT)

    before = signal.signal(signal.SIGINT, handler)
    try:
        interrupting = in_thread(interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.hold("k", timeout=1000)
        interrupting.result(SECONDS)
    finally:
        signal.signal(signal.SIGINT, before)


def test_the_traceback_of_an_error_contains_the_line_of_the_caller(client: FakeBlockingClient) -> None:
    with pytest.raises(KeyTooLong) as caught:
        client.refuse()  # this line
    frames = traceback.extract_tb(caught.value.__traceback__)
    assert str(frames[0].line).endswith("# this line")


def test_wrong_arguments_are_a_type_error(client: FakeBlockingClient) -> None:
    with pytest.raises(TypeError, match="wait"):
        client.hold()  # type: ignore[call-arg]


def test_cancelling_a_future_cancels_its_call(client: FakeBlockingClient) -> None:
    future = client._start(lambda wrapped: wrapped.wait("k"))
    assert client.wrapped.started.acquire(timeout=SECONDS)
    assert future.cancel()
    assert client.wrapped.cancelled.acquire(timeout=SECONDS)
    assert wait([future], SECONDS).done
    with pytest.raises(CancelledError):
        future.result()


def test_a_call_cancelled_in_the_queue_never_starts(client: FakeBlockingClient) -> None:
    assert client._thread is not None
    go_on = threading.Event()
    client._thread.run(lambda: go_on.wait(SECONDS))
    future = client._start(lambda wrapped: wrapped.wait("k"))
    future.cancel()
    go_on.set()
    assert wait([future], SECONDS).done
    assert client.answer("next") == "next"
    assert client.wrapped.calls == []


def test_a_settled_future_cannot_be_cancelled(client: FakeBlockingClient) -> None:
    future = client._start(lambda wrapped: wrapped.answer("v"))
    assert future.result(SECONDS) == "v"
    assert not future.cancel()


def test_a_callback_can_make_calls(client: FakeBlockingClient) -> None:
    result: Future[Any] = Future()

    def then(first: Future[Any]) -> None:
        try:
            second = client.answer("second")
            client._start(lambda wrapped: wrapped.answer("third")).add_done_callback(
                lambda third: result.set_result([first.result(), second, third.result()])
            )
        except BaseException as error:
            result.set_exception(error)

    first = client._start(lambda wrapped: wrapped.wait("k"))
    first.add_done_callback(then)
    assert client.wrapped.started.acquire(timeout=SECONDS)
    assert client._thread is not None
    client._thread.run(lambda: client.wrapped.calls[0].callback("first"))
    assert result.result(SECONDS) == ["first", "second", "third"]


def test_the_function_of_an_update_in_the_background_must_not_wait(client: FakeBlockingClient) -> None:
    refused = client._start(lambda _: succeed(client.answer("never")))
    with pytest.raises(RuntimeError, match="from within the thread"):
        refused.result(SECONDS)


def test_a_signal_handler_can_make_a_call_while_the_lock_of_a_result_is_held(client: FakeBlockingClient) -> None:
    """The thread that waits for a Future holds its lock for an instant, in which a signal can interrupt it."""
    future = client._start(lambda wrapped: wrapped.answer("first"))
    with future._condition:
        assert client.answer("second") == "second"
    assert future.result(SECONDS) == "first"


@pytest.mark.slow
def test_a_call_while_python_ends_fails_at_once(node: str) -> None:
    program = """if True:
        import sys
        from twisted_kv.blocking import Clerk

        def rows():
            with clerk.lock("table"):
                yield 1

        class Worker:
            def __init__(self):
                clerk.put("worker", "up")

            def __del__(self):
                try:
                    clerk.delete("worker")
                except Exception as error:
                    sys.stdout.write(f"{type(error).__name__}: {error}")

        clerk = Clerk(sys.argv[1])
        worker, reader = Worker(), rows()
        next(reader)
        """
    ended = subprocess.run(
        [sys.executable, "-c", program, node], capture_output=True, text=True, timeout=120, check=True
    )
    assert ended.stdout.startswith("Closed: Python is ending") and not ended.stderr


def test_close_ends_the_calls_of_all_threads() -> None:
    client = FakeBlockingClient()
    assert client.answer(1) == 1
    calls = [in_thread(client.hold, "k") for _ in range(3)]
    for _ in calls:
        assert client.wrapped.started.acquire(timeout=SECONDS)
    closing = [in_thread(client.close) for _ in range(2)]
    client.close()
    for call in calls:
        with pytest.raises(Closed, match="closed"):
            call.result(SECONDS)
    for each in closing:
        each.result(SECONDS)
    with pytest.raises(Closed, match="closed"):
        client.answer(1)
    with pytest.raises(Closed, match="closed"):
        client._start(lambda wrapped: wrapped.answer(1)).result()
    assert background_loop._this_process().thread is None


def test_a_queued_call_does_not_reopen_a_closed_client(
    client: FakeBlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    go_on, close_queued = threading.Event(), threading.Event()
    assert client._thread is not None
    client._thread.run(lambda: go_on.wait(SECONDS))
    late = FakeBlockingClient()
    call = late._start(lambda wrapped: wrapped.answer(1))

    def run(function: Any, run: Any = client._thread.run) -> bool:
        close_queued.set()
        return bool(run(function))

    monkeypatch.setattr(client._thread, "run", run)
    closing = in_thread(late.close)
    assert close_queued.wait(SECONDS)
    go_on.set()
    with pytest.raises(Closed, match="closed"):
        call.result(SECONDS)
    closing.result(SECONDS)
    assert late._client is None


def test_a_dropped_client_is_closed_after_its_last_call() -> None:
    """A program that makes a client for each request would run out of file descriptors."""
    with FakeBlockingClient() as other:
        assert other.answer(1) == 1
        client = FakeBlockingClient()
        held = client._start(lambda wrapped: wrapped.wait("k"))
        assert client.answer(2) == 2
        wrapped = client.wrapped
        del client
        gc.collect()
        assert other.answer(3) == 3
        assert not wrapped.closed.is_set(), "a call is in flight"
        assert other._thread is not None
        other._thread.run(lambda: wrapped.calls[0].callback("done"))
        assert held.result(SECONDS) == "done"
        del held
        gc.collect()
        assert wrapped.closed.wait(SECONDS)


def test_a_dropped_clerk_keeps_its_locks(node: str) -> None:
    """A program can acquire a lock only to be the single one of its kind."""
    with Clerk([node]) as other:
        clerk = Clerk([node])
        clerk.lock("single").acquire()
        client = clerk._client
        assert client is not None
        del clerk
        gc.collect()
        assert other.get("absent") == "" and not client.wrapped.is_closed
        with pytest.raises(Unavailable, match="others hold"):
            other.lock("single", wait=0).acquire()
        other._call(lambda _: client.close())


def test_a_dropped_clerk_renews_its_locks_after_all_others_were_closed(node: str) -> None:
    """The last one to be closed ended the background thread, so another process got the lock."""
    clerk = Clerk([node])
    clerk.lock("kept").acquire()
    thread, client = clerk._thread, clerk._client
    assert thread is not None and client is not None
    del clerk
    gc.collect()
    with Clerk([node]) as other:
        assert other.get("absent") == ""
    assert thread.run(lambda: None), "the thread has ended"
    with Clerk([node]) as last:
        last._call(lambda _: client.close())
        gc.collect()
    assert count_threads() == 0, "the lock has ended, so the Clerk is not needed any more"


def test_an_unused_client_starts_no_thread() -> None:
    client = FakeBlockingClient()
    client.close()
    client.close()
    with pytest.raises(Closed, match="closed"):
        client.answer(1)
    assert count_threads() == 0


def test_a_forked_child_has_its_own_connections_and_sessions(node: str, run_in_fork: Any) -> None:
    """It leaves those of the parent open, also when it closes the client."""
    with Clerk([node]) as clerk:
        clerk.put("k", "of the parent")
        assert clerk._client is not None
        nonce = clerk._client.wrapped.router._nonce
        links: Any = clerk._client.wrapped._store_link.network._connections.values()
        sockets = [link._broker.transport.socket for link in links]

        def use_client() -> str:
            result = f"{[connection.fileno() for connection in sockets]} {clerk.get('k')}"
            clerk.put("k", "of the child")
            assert clerk._client is not None
            result += f" {clerk._client.wrapped.router._nonce == nonce}"
            clerk.close()
            return f"{result} {background_loop._this_process().thread}"

        assert run_in_fork(use_client) == "[-1] of the parent False None"
        assert all(link._root is not None for link in links), "a connection of the parent was closed"
        assert clerk.get("k") == "of the child"


def test_a_forked_child_can_close_an_unused_client(client: FakeBlockingClient, run_in_fork: Any) -> None:
    def close() -> str:
        client.close()
        return str(background_loop._this_process().thread)

    assert run_in_fork(close) == "None"
    assert client.answer("still here") == "still here"


PROGRAM = """
import sys
from twisted_kv import KeyTooLong
from twisted_kv.blocking import Clerk

clerk = Clerk([sys.argv[1]])
if sys.argv[2] == "waiting":
    clerk.futures.get("k", timeout=86400)
    try:
        clerk.get("")
    except KeyTooLong:
        pass  # calls start in order, so the first one is in flight now
else:
    clerk.put("k", "v")
    print(clerk.get("k"))
assert "twisted.internet.reactor" not in sys.modules, "Twisted's global reactor was imported"
"""


@pytest.mark.long
def test_open_clients_do_not_keep_the_process_alive(node: str, silent: str, run: Any) -> None:
    """Neither do calls in flight. This one would last a day."""
    assert run(PROGRAM, node, "") == "v\n"
    assert run(PROGRAM, silent, "waiting") == ""


BESIDE = """
import asyncio, sys
import twisted_kv
from twisted_kv.blocking import Clerk
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import react
from twisted.internet.threads import deferToThread
from twisted.python import threadable

async def main(reactor):
    theirs = twisted_kv.Clerk([sys.argv[1]], reactor)
    await theirs.put("k", "theirs")
    with Clerk([sys.argv[1]]) as ours:
        print(await deferToThread(ours.get, "k"))
        print(threadable.isInIOThread())
    await theirs.close()

react(lambda reactor: ensureDeferred(main(reactor)))
"""


@pytest.mark.slow
def test_a_program_can_run_its_own_reactor(node: str, run: Any) -> None:
    assert run(BESIDE, node) == "theirs\nTrue\n"
