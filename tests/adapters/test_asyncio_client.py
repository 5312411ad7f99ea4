import asyncio
import gc
import sys
import traceback
from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, succeed

from twisted_kv.adapters.asyncio_client import AsyncioClient, as_coroutine
from twisted_kv.adapters.asyncio_reactor import LEASES_CHECK_SECONDS
from twisted_kv.asyncio import Clerk, ControllerClerk
from twisted_kv.errors import Closed, KeyTooLong, Unavailable, WrongType
from twisted_kv.state_machine.keys.leases import LeaseChange
from twisted_kv.transport.protocol import KV_WRITE


class FakeClient:
    """A Deferred client whose calls are settled by the test."""

    def __init__(self, controllers: Any, reactor: Any) -> None:
        self.reactor = reactor
        self.calls: list[Any] = []
        self.given_up: list[Any] = []

    def wait(self, key: str, *, timeout: float = 1.0) -> Deferred[str]:
        """Fires when the test settles the call."""
        call: Deferred[str] = Deferred(self.given_up.append)
        self.calls.append(call)
        return call

    def refuse(self) -> Deferred[None]:
        """Fails at once."""
        return fail(KeyTooLong("5000 bytes"))

    def close(self) -> Deferred[None]:
        """Fires at once."""
        return succeed(None)


class FakeAsyncioClient(AsyncioClient[FakeClient]):
    wait = as_coroutine(FakeClient.wait)
    refuse = as_coroutine(FakeClient.refuse)

    def __init__(self) -> None:
        super().__init__(FakeClient, (), {})

    @property
    def wrapped(self) -> FakeClient:
        return self._open_client().wrapped


def test_every_kind_of_call_with_asyncio(node: str) -> None:
    async def main() -> None:
        loop: Any = asyncio.get_running_loop()
        before = set(loop._selector.get_map())
        async with Clerk([node]) as clerk, ControllerClerk([node]) as admin:
            await clerk.put("k", "v")
            await clerk.append("k", "w")
            assert await clerk.get("k") == "vw"
            assert await clerk.put_hash("k", "x") == "vw"
            assert await clerk.delete("k") is True
            assert await clerk.get("k", default=None) is None
            await clerk.put("blob", b"\xff")
            assert await clerk.get("blob") == b"\xff"
            assert (await clerk.configuration()).num == (await admin.query()).num == 1
            assert (await admin.probe([node]))[node] is not None
            with pytest.raises(WrongType):
                await clerk.append("blob", "text")
        assert set(loop._selector.get_map()) == before
        assert [timer for timer in loop._scheduled if not timer.cancelled()] == []

    asyncio.run(main())
    asyncio.run(main())  # A second loop in one process.


@pytest.mark.pure
def test_gathered_calls_share_a_request(node: str) -> None:
    async def main() -> None:
        async with Clerk([node]) as clerk:
            await clerk.put("k0", "")
            link = next(iter(clerk._open_client().wrapped._store_link.network._connections.values()))
            sent: list[str] = []
            call = link.call
            link.call = lambda verb, *rest: sent.append(verb) or call(verb, *rest)
            await asyncio.gather(*[clerk.put("k0", str(n)) for n in range(100)])
            assert sent.count(KV_WRITE) == 1

    asyncio.run(main())


def test_cancelling_a_task_cancels_its_call() -> None:
    async def main() -> None:
        async with FakeAsyncioClient() as client:
            task = asyncio.create_task(client.wait("k"))
            await asyncio.sleep(0)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert client.wrapped.given_up == client.wrapped.calls != []
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.001):
                    await client.wait("k")
            assert client.wrapped.given_up == client.wrapped.calls
            assert len(client.wrapped.calls) == 2

    asyncio.run(main())


def test_the_traceback_of_an_error_contains_the_line_of_the_caller() -> None:
    async def main() -> None:
        async with FakeAsyncioClient() as client:
            with pytest.raises(KeyTooLong) as caught:
                await client.refuse()  # this line
            lines = [frame.line for frame in traceback.extract_tb(caught.value.__traceback__)]
            assert any(str(line).endswith("# this line") for line in lines)

    asyncio.run(main())


def test_a_closed_client_is_unavailable() -> None:
    async def main() -> None:
        client = FakeAsyncioClient()
        await client.close()
        with pytest.raises(Closed, match="closed"):
            await client.wait("k")
        async with FakeAsyncioClient() as other:
            await asyncio.gather(other.refuse(), return_exceptions=True)
        await other.close()
        with pytest.raises(Closed, match="closed"):
            await other.wait("k")

    asyncio.run(main())


def test_a_dropped_clerk_is_closed(silent: str) -> None:
    """A web server that makes one for each request would run out of file descriptors."""

    async def main() -> None:
        loop: Any = asyncio.get_running_loop()
        before = set(loop._selector.get_map())
        clerk = Clerk([silent])
        with pytest.raises(Unavailable):
            await clerk.get("k", timeout=0.1)
        watch = clerk.watch("k")
        assert set(loop._selector.get_map()) != before
        wrapped = clerk._open_client().wrapped
        del clerk
        gc.collect()
        await asyncio.sleep(0)
        assert not wrapped.is_closed, "it is needed for the watch"
        del watch
        gc.collect()
        while set(loop._selector.get_map()) != before:
            await asyncio.sleep(0)
        assert wrapped.is_closed

    asyncio.run(main())


async def skip_lease_checks() -> None:
    """Move the event loop's clock past the next few checks of a dropped Clerk."""
    loop: Any = asyncio.get_running_loop()
    for _ in range(10):
        loop.time = lambda time=loop.time: time() + LEASES_CHECK_SECONDS
        await asyncio.sleep(0)


def test_a_dropped_clerk_is_closed_after_its_leases(silent: str) -> None:
    """The program can hold a lease without its Clerk. Connections would stay open as long as the event loop."""

    async def main() -> None:
        clerk = Clerk([silent])
        lease = await clerk.lease(5)
        wrapped = clerk._open_client().wrapped
        del clerk
        gc.collect()
        for _ in range(3):
            await asyncio.sleep(0)
        assert not wrapped.is_closed
        await lease.revoke()
        await skip_lease_checks()
        assert wrapped.is_closed

    asyncio.run(main())


def test_a_dropped_clerk_is_not_closed_while_it_revokes_a_lease(silent: str) -> None:
    """After an outage, others would wait for a lock that was released long ago."""

    async def main() -> None:
        clerk = Clerk([silent])
        wrapped = clerk._open_client().wrapped
        revoked = wrapped.router.change_lease("k", LeaseChange("revoke", 1), 60).addErrback(lambda _: None)
        del clerk
        gc.collect()
        for _ in range(3):
            await asyncio.sleep(0)
        assert not wrapped.is_closed
        revoked.cancel()
        await skip_lease_checks()
        assert wrapped.is_closed

    asyncio.run(main())


def test_close_continues_after_its_task_was_cancelled(silent: str) -> None:
    async def main() -> None:
        loop: Any = asyncio.get_running_loop()
        before = set(loop._selector.get_map())
        clerk = Clerk([silent])
        call = asyncio.create_task(clerk.get("k"))
        await asyncio.sleep(0)
        closing = asyncio.create_task(clerk.close())
        await asyncio.sleep(0)
        closing.cancel()
        with pytest.raises(Closed, match="closed"):
            await call
        await clerk.close()
        assert set(loop._selector.get_map()) == before

    asyncio.run(main())


def test_a_client_works_on_one_loop_after_another_but_not_on_two_at_once() -> None:
    client = FakeAsyncioClient()

    async def use() -> Any:
        call = asyncio.create_task(client.wait("k"))
        await asyncio.sleep(0)
        client.wrapped.calls[0].callback("result")
        return await call

    assert asyncio.run(use()) == "result"
    with asyncio.Runner() as runner:
        assert runner.run(use_twice(use, client)) == "result"
    assert asyncio.run(use()) == "result"
    asyncio.run(client.close())


async def use_twice(use: Any, client: FakeAsyncioClient) -> Any:
    result = await use()

    def elsewhere() -> None:
        with pytest.raises(RuntimeError, match="event loop of its first call"):
            asyncio.run(client.wait("k"))
        with pytest.raises(RuntimeError, match="event loop of its first call"):
            asyncio.run(client.close())

    await asyncio.to_thread(elsewhere)
    return result


PROGRAM = """
import asyncio, sys
from twisted_kv.asyncio import Clerk

async def main(endpoint):
    async with Clerk([endpoint]) as clerk:
        await clerk.put("k", "v")
        return await clerk.get("k")

for host in ("127.0.0.1", "localhost"):
    print(asyncio.run(main(sys.argv[1].replace("127.0.0.1", host))))
assert "twisted.internet.reactor" not in sys.modules, "Twisted's global reactor was imported"
"""


@pytest.mark.slow
def test_no_global_reactor_is_created(node: str, run: Any) -> None:
    assert run(PROGRAM, node) == "v\nv\n"


BESIDE = """
import asyncio, sys
import twisted_kv
from twisted_kv.asyncio import Clerk

async def main(endpoint):
    loop = asyncio.get_running_loop()
    if sys.argv[2] == "asyncio":
        from twisted.internet import asyncioreactor
        asyncioreactor.install(loop)
        from twisted.internet import reactor
        reactor.startRunning(installSignalHandlers=False)
        theirs = twisted_kv.Clerk([endpoint], reactor)
        await theirs.put("k", "theirs").asFuture(loop)
    async with Clerk([endpoint]) as clerk:
        print(await clerk.get("k"))
        await clerk.put("k", "ours")
    if sys.argv[2] == "asyncio":
        await theirs.close().asFuture(loop)

if sys.argv[2] == "select":
    from twisted.internet import selectreactor
    selectreactor.install()
asyncio.run(main(sys.argv[1]))
"""


@pytest.mark.slow
def test_any_reactor_can_be_installed(node: str, run: Any) -> None:
    """Another kind of reactor, or an asyncio reactor on the same loop."""
    assert run(BESIDE, node, "asyncio") == "theirs\n"
    assert run(BESIDE, node, "select") == "ours\n"


@pytest.mark.slow
def test_the_package_directory_in_sys_path_does_not_hide_the_asyncio_of_python(
    run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python puts the working directory first, and this package contains an asyncio.py."""
    import twisted_kv

    folder = twisted_kv.__path__[0]
    monkeypatch.chdir(folder)
    program = f"""
import asyncio, twisted_kv.errors
print(asyncio.__file__ != {folder!r} + "/asyncio.py", asyncio.run.__module__)
"""
    assert run(program) == "True asyncio.runners\n"
    assert sys.modules["asyncio"] is asyncio
