"""Programs subclass the Clerks, so it is a part of the interface which public methods each call uses."""

import asyncio
import inspect
from collections.abc import Callable
from itertools import count
from typing import Any

import pytest
from twisted.internet.defer import Deferred

import twisted_kv
from twisted_kv import blocking
from twisted_kv.adapters.asyncio_reactor import LoopReactor

METHODS = [name for name in vars(twisted_kv.asyncio.Clerk) if name[0] != "_"]
NUMBERS = count()
CALLS: dict[str, Callable[[Any], Any]] = {
    "get": lambda clerk: clerk.get("a"),
    "put": lambda clerk: clerk.put("a", "1", ttl=100),
    "append": lambda clerk: clerk.append("a", "1"),
    "delete": lambda clerk: clerk.delete("a"),
    "put_hash": lambda clerk: clerk.put_hash("h", "1"),
    "entry": lambda clerk: clerk.entry("a"),
    "increment": lambda clerk: clerk.increment("n", ttl=100),
    "update": lambda clerk: clerk.update("a", lambda _: "2"),
    "transact": lambda clerk: clerk.transact(then=[twisted_kv.Get("a"), twisted_kv.Enqueue("q", "job")]),
    "transaction": lambda clerk: clerk.transaction(lambda tx: tx.get("a")),
    "get_many": lambda clerk: clerk.get_many(["a", "b"]),
    "put_many": lambda clerk: clerk.put_many({"a": "1", "b": "2"}),
    "delete_many": lambda clerk: clerk.delete_many(["a", "b"]),
    "delete_prefix": lambda clerk: clerk.delete_prefix("none/"),
    "exists": lambda clerk: clerk.exists("a"),
    "touch": lambda clerk: clerk.touch("a", 100),
    "items": lambda clerk: clerk.items("a"),
    "keys": lambda clerk: clerk.keys("a"),
    "count": lambda clerk: clerk.count("a"),
    "watch": lambda clerk: clerk.watch("a"),
    "live_dict": lambda clerk: clerk.live_dict("a"),
    "lease": lambda clerk: clerk.lease(100),
    "lock": lambda clerk: clerk.lock("l"),
    "semaphore": lambda clerk: clerk.semaphore("s", 2),
    "election": lambda clerk: clerk.election("e", "me"),
    "once": lambda clerk: clerk.once(f"o{next(NUMBERS)}", 100),
    "leader": lambda clerk: clerk.leader("e"),
    "queue": lambda clerk: clerk.queue("q").put("job"),
    "topic": lambda clerk: clerk.topic("t").publish("event"),
    "typed": lambda clerk: clerk.typed(int),
    "scan": lambda clerk: clerk.scan(0, None, 100),
    "configuration": lambda clerk: clerk.configuration(),
}
USED_WITH_DEFERREDS = {
    "update": {"entry"},
    "transaction": {"entry"},
    "touch": {"entry"},
    "get_many": {"get"},
    "put_many": {"put"},
    "delete_many": {"delete"},
    "live_dict": {"watch"},
    "lock": {"lease"},
    "semaphore": {"lease"},
    "election": {"lease"},
    "once": {"lease", "transact"},
    "queue": {"transact"},
    "topic": {"transact"},
}
"""Call → the other methods that it uses. The Clerks for asyncio and threads use none."""


def recording(base: type, used: set[str]) -> Any:
    """Return a subclass that overrides every method."""

    def overridden(name: str) -> Callable[..., Any]:
        return lambda self, *args, **options: used.add(name) or getattr(base, name)(self, *args, **options)

    return type("Recording", (base,), {name: overridden(name) for name in METHODS})


async def methods_used(clerk: Any, used: set[str], wait: Callable[[Any], Any]) -> dict[str, set[str]]:
    async def complete(result: Any) -> None:
        if hasattr(result, "__enter__"):
            with result:
                pass
        elif hasattr(result, "__aenter__"):
            async with result:
                pass
        elif hasattr(result, "__aiter__"):
            async for _ in result:
                pass
        elif inspect.isawaitable(result):
            await result
        elif inspect.isgenerator(result):
            list(result)

    found = {}
    for name, call in CALLS.items():
        used.clear()
        await wait(complete(call(clerk)))
        found[name] = used - {name}
    return {name: others for name, others in found.items() if others}


def test_every_call_is_in_the_table() -> None:
    assert sorted(CALLS) == sorted(METHODS)


@pytest.mark.slow
@pytest.mark.parametrize("base", [blocking.Clerk, twisted_kv.asyncio.Clerk])
def test_the_calls_for_threads_and_asyncio_use_no_other_method(node: str, base: type) -> None:
    async def main() -> None:
        clerk = recording(base, used := set())(node)
        assert await methods_used(clerk, used, lambda work: work) == {}
        if closing := clerk.close():
            await closing

    asyncio.run(main())


def test_the_calls_for_deferreds_use_these_methods_and_no_public_attribute(node: str) -> None:
    async def main() -> None:
        reactor = LoopReactor(loop := asyncio.get_running_loop())
        subclass = recording(twisted_kv.Clerk, used := set())
        subclass.router = property(lambda _: "a router of the program")
        clerk = subclass(node, reactor)
        clerk.caller = clerk.watch_requests = clerk._queues = "of the program"
        found = await methods_used(clerk, used, lambda work: Deferred.fromCoroutine(work).asFuture(loop))
        await clerk.close().asFuture(loop)
        reactor.close()
        assert found == USED_WITH_DEFERREDS

    asyncio.run(main())


@pytest.mark.parametrize("overrides_update", [False, True])
def test_update_does_not_read_another_key_through_a_subclass(node: str, overrides_update: bool) -> None:
    class Tenant(blocking.Clerk):
        def entry(self, key: str, **options: Any) -> Any:
            return super().entry("tenant/" + key, **options)

    class WholeTenant(Tenant):
        def update(self, key: str, *arguments: Any, **options: Any) -> Any:
            return super().update("tenant/" + key, *arguments, **options)

    with (WholeTenant if overrides_update else Tenant)(node) as clerk:
        clerk.put_many({"names": "outer;", "tenant/names": "inner;"})
        assert clerk.update("names", lambda old: old + "new;") == ("inner;new;" if overrides_update else "outer;new;")
