"""The real store for the tests of applications, with each kind of client."""

import asyncio
import json
import os
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
import redis
from twisted.internet.defer import fail, succeed
from twisted.python.failure import Failure

import twisted_kv
import twisted_kv.asyncio
import twisted_kv.blocking
from twisted_kv.testing import RealStore, real_store


@pytest.fixture(autouse=True)
def nothing_is_left(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """No thread, and no file."""
    monkeypatch.setattr(real_store, "memory_directory", lambda: str(tmp_path))
    threads = {*threading.enumerate()}
    yield
    assert {*threading.enumerate()} <= threads
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
def test_programs_with_asyncio() -> None:
    async def application(clerk: twisted_kv.asyncio.Clerk) -> Any:
        await asyncio.gather(*[clerk.put(f"a{n}", "1") for n in range(3)])
        await asyncio.sleep(0)
        async with asyncio.timeout(60):
            return await clerk.get("a2")

    async def main() -> None:
        with RealStore() as store:
            async with twisted_kv.asyncio.Clerk(store.endpoint) as clerk:
                assert await application(clerk) == "1"

    asyncio.run(main())


@pytest.mark.slow
def test_programs_with_threads() -> None:
    with RealStore() as store, twisted_kv.blocking.Clerk(store.endpoint) as clerk:
        threads = [threading.Thread(target=clerk.increment, args=["sum", n]) for n in range(5)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert clerk.get("sum") == "10"


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_programs_with_twisted() -> None:
    with RealStore() as store:
        clerk = twisted_kv.Clerk(store.endpoint)
        await clerk.put("k", "v")
        assert await clerk.get("k") == "v"
        await clerk.close()


@pytest.mark.slow
def test_each_store_is_new_and_empty() -> None:
    with RealStore() as first, RealStore() as second:
        assert first.endpoint != second.endpoint
        with twisted_kv.blocking.Clerk(first.endpoint) as clerk, twisted_kv.blocking.Clerk(second.endpoint) as other:
            clerk.put("k", "v")
            assert (clerk.count(), other.count()) == (1, 0)
    with first, twisted_kv.blocking.Clerk(first.endpoint) as clerk:
        assert clerk.count() == 0


@pytest.mark.slow
def test_a_store_ends_while_clients_are_connected() -> None:
    with RealStore() as store:
        clerk = twisted_kv.blocking.Clerk(store.endpoint)
        watch = clerk.watch("k")
        assert watch.started.wait(60)
    clerk.close()


def test_an_error_at_the_start_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    class Broken:
        def start(self) -> Any:
            return fail(twisted_kv.StartRefused("the disk is full"))

        def stop(self) -> Any:
            return succeed(None)

    monkeypatch.setattr(real_store, "node_server", lambda *_: Broken())
    with pytest.raises(twisted_kv.StartRefused, match="the disk is full"), RealStore():
        pass
    monkeypatch.setattr(real_store, "node_server", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError), RealStore():
        pass


@pytest.mark.slow
def test_an_error_of_the_server_is_raised_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its clients only notice that nobody answers."""

    def make(settings: Any, reactor: Any, failed: Any) -> Any:
        server = node_server(settings, reactor, failed)
        reactor.callLater(0, failed, Failure(OSError("the disk is full")))
        return server

    node_server = real_store.node_server
    monkeypatch.setattr(real_store, "node_server", make)
    with pytest.raises(OSError, match="the disk is full"), RealStore():
        pass


@pytest.mark.slow
def test_an_end_of_the_event_loop_is_raised_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """As by a log handler that raises, which asyncio calls in its debug mode."""

    def make(settings: Any, reactor: Any, failed: Any) -> Any:
        reactors.append(reactor)
        return node_server(settings, reactor, failed)

    def stop(loop: Any) -> None:
        raise KeyboardInterrupt

    reactors: list[Any] = []
    node_server = real_store.node_server
    monkeypatch.setattr(real_store, "node_server", make)
    with pytest.raises(KeyboardInterrupt), RealStore() as store:
        loop = reactors[0]._asyncioEventloop
        loop.call_soon_threadsafe(stop, loop)
        store._thread.join()


def test_a_small_directory_in_memory_is_not_used(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.undo()
    assert real_store.memory_directory(str(tmp_path), 1) == str(tmp_path)
    assert real_store.memory_directory(str(tmp_path), 1 << 80) is None


@pytest.mark.slow
def test_a_paused_store_executes_a_write_when_it_resumes() -> None:
    with RealStore() as store, twisted_kv.blocking.Clerk(store.endpoint, timeout=120) as clerk:
        clerk.put("k", "a")
        store.pause()
        store.pause()
        with pytest.raises(twisted_kv.OutcomeUnknown):
            clerk.append("k", "b", timeout=0.5)
        store.resume()
        clerk.append("k", "c")
        assert clerk.get("k") == "abc"
        store.pause()


@pytest.mark.slow
def test_a_restarted_store_has_its_data_and_its_endpoint() -> None:
    with RealStore() as store, twisted_kv.blocking.Clerk(store.endpoint, timeout=120) as clerk:
        clerk.put("k", "a")
        store.pause()
        store.restart()
        assert clerk.get("k") == "a"


def test_leases_locks_and_watches_in_blocks() -> None:
    async def application(clerk: twisted_kv.asyncio.Clerk) -> None:
        async with clerk, clerk.watch("k") as watch:
            assert watch.started.done()
            async with clerk.lease(60) as lease:
                await clerk.put("k", "v", lease=lease)
            assert [(await anext(watch)).value for _ in range(2)] == ["v", None]
            assert (await asyncio.create_task(clerk.lease(60))).ttl == 60
            with pytest.raises(TypeError, match="a lock cannot be awaited"):
                await clerk.lock("l")
            with pytest.raises(twisted_kv.WrongType, match="within must be a number of seconds"):
                await clerk.once("x", "12h").acquire()
        assert [change async for change in watch] == []

    with RealStore() as store:
        asyncio.run(application(twisted_kv.asyncio.Clerk(store.endpoint, timeout=120)))


@pytest.mark.slow
def test_redis_and_etcd_clients_keep_their_addresses_after_a_restart() -> None:
    def post(path: str, **body: str) -> Any:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{store.etcd_url}/v3/kv/{path}", json.dumps(body).encode(), timeout=120) as response:
            return json.load(response)

    with RealStore(redis=True, etcd=True) as store:
        with redis.Redis.from_url(store.redis_url) as client:
            client.set("colour", "red")
        post("put", key="YQ==", value="Yg==")
        store.restart()
        with redis.Redis.from_url(store.redis_url) as client:
            assert client.eval("return redis.call('GET', KEYS[1])", 1, "colour") == b"red"
            client.rpush("list", *range(20_000))
            assert len(client.lrange("list", 0, -1)) == 20_000, "a long reply is encoded in a thread"
        assert post("range", key="YQ==")["kvs"][0]["value"] == "Yg=="
    with RealStore() as store:
        assert not hasattr(store, "redis_url") and not hasattr(store, "etcd_url")
