"""The typed views of all three Clerks behave alike."""

import asyncio
import pickle
from dataclasses import dataclass, replace
from inspect import isawaitable
from typing import get_type_hints

import pytest

import twisted_kv
from twisted_kv import Conflict, Put, TypedEntry, WrongType, blocking
from twisted_kv import asyncio as with_asyncio
from twisted_kv.testing import SimulatedCluster


@dataclass(frozen=True)
class User:
    name: str
    age: int = 0


ANN, BOB = User("Ann", 30), User("Bob")


async def done(result):
    return await result if isawaitable(result) else result


async def enter(manager):
    return await manager.__aenter__() if hasattr(manager, "__aenter__") else manager.__enter__()


async def listed(items):
    return [each async for each in items] if hasattr(items, "__aiter__") else [*items]


@pytest.fixture(params=["deferred", "asyncio", "blocking"])
def run_with_clerk(request):
    """Return a function that runs a coroutine function with a Clerk of an empty store."""

    def run(work):
        if request.param == "deferred":
            with SimulatedCluster(groups=2, members=1, controllers=1, shards=4) as cluster:
                return cluster.run(work(cluster.clerk()))

        async def main():
            clerk = (blocking if request.param == "blocking" else with_asyncio).Clerk(request.getfixturevalue("node"))
            try:
                await done(clerk.delete_prefix("", everything=True))
                await work(clerk)
            finally:
                await done(clerk.close())

        return asyncio.run(main())

    return run


def test_keys_are_written_and_read(run_with_clerk):
    async def work(clerk):
        users = clerk.typed(User)
        await done(users.put("u/ann", ANN, ttl=60, if_revision=0))
        assert await done(clerk.get("u/ann")) == '{"name":"Ann","age":30}'
        assert [await done(users.get(key)) for key in ("u/ann", "none")] == [ANN, None]
        assert await done(users.get("none", 7)) == 7
        entry = await done(users.entry("u/ann"))
        assert type(entry) is TypedEntry and (entry.value, entry.version) == (ANN, 1) and entry.ttl > 50
        assert await done(users.entry("none")) is None
        with pytest.raises(Conflict):
            await done(users.put("u/ann", BOB, if_revision=entry.revision + 1))
        assert await done(users.update("u/ann", lambda user: replace(user, age=31))) == User("Ann", 31)
        assert await done(users.update("u/ann", lambda user: None)) is None
        await done(users.put_many({"u/1": ANN, "u/2": BOB}, atomic=True))
        assert await done(users.get_many(["u/1", "u/ann"])) == {"u/1": ANN}
        assert await listed(users.items("u/", reverse=True)) == [("u/2", BOB), ("u/1", ANN)]
        assert await listed(users.items("u/", after="u/1")) == [("u/2", BOB)]
        await done(clerk.transact(then=[Put("u/3", users.encode(BOB))]))
        assert users.decode(await done(clerk.get("u/3"))) == BOB

    run_with_clerk(work)


def test_values_of_another_type_are_rejected(run_with_clerk):
    async def work(clerk):
        users = clerk.typed(User)
        await done(clerk.put("bad", "[]"))
        for read in (users.get, users.entry, lambda key: users.get_many([key]), lambda key: listed(users.items(key))):
            with pytest.raises(WrongType, match="the value of 'bad' is not a valid User"):
                await done(read("bad"))
        for write in (
            lambda: users.put("new", "text"),
            lambda: users.put_many({"new": ANN, "other": 5}),
            lambda: users.update("new", lambda _: "text"),
            lambda: users.queue("q").put("text"),
        ):
            with pytest.raises(WrongType, match="cannot be stored as User"):
                await done(write())
        assert await listed(clerk.keys()) == ["bad"]

    run_with_clerk(work)


def test_a_transaction_can_use_several_types(run_with_clerk):
    async def work(clerk):
        users, numbers = clerk.typed(User), clerk.typed(list[int])
        await done(users.put("ann", ANN))

        def write(tx, user):
            numbers.put_in(tx, "ages", [user.age])
            users.enqueue_in(tx, "q", user)

        async def copy(tx):
            write(tx, await users.get_in(tx, "ann"))

        is_blocking = isinstance(clerk, blocking.Clerk)
        await done(clerk.transaction((lambda tx: write(tx, users.get_in(tx, "ann"))) if is_blocking else copy))
        assert await done(numbers.get("ages")) == [30]
        assert [job.value for job in await done(users.queue("q").jobs())] == [ANN]

    run_with_clerk(work)


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [None, 2])
def test_a_worker_gets_typed_jobs_and_fails_the_others(run_with_clerk, partitions):
    async def work(clerk):
        queue = clerk.typed(User).queue("q", attempts_max=2, partitions=partitions)
        await done(clerk.queue("q").put("not JSON"))
        await done(queue.put(ANN))
        job = await done(queue.next())
        assert job.value == ANN
        with pytest.raises(WrongType):
            await done(job.give_back(value="text"))
        await done(job.give_back(value=BOB))
        job = await done(queue.next())
        assert (job.value, job.attempt) == (BOB, 2)
        await done(job.give_back(error="no luck"))
        assert await done(queue.next(wait=0)) is None
        errors = {job.value: job.error for job in await done(queue.jobs("failed"))}
        assert errors.keys() == {BOB, "not JSON"} and "is not a valid User" in errors["not JSON"]

    run_with_clerk(work)


def test_each_kind_of_read_modify_write_keeps_unknown_fields(run_with_clerk):
    @dataclass
    class Old:
        name: str

    async def work(clerk):
        users, old, changed = clerk.typed(User), clerk.typed(Old), Old("Anne")
        is_blocking = isinstance(clerk, blocking.Clerk)

        async def in_transaction(key, read):
            def write(tx, _):
                old.put_in(tx, key, changed)

            async def change(tx):
                write(tx, await read(tx))

            await done(clerk.transaction((lambda tx: write(tx, read(tx))) if is_blocking else change))

        await done(users.put_many(dict.fromkeys("abcdefgh", ANN)))
        await done(old.update("a", lambda _: changed))
        await done(old.put("b", changed, if_revision=(await done(clerk.entry("b"))).revision))
        await done(old.put("c", changed, if_revision=(await done(old.entry("c"))).revision))
        await done(old.get_many([*"de"]))
        await done(old.put("d", changed, ttl=60))
        await done(old.put_many({"e": changed}))
        await in_transaction("f", lambda tx: old.get_in(tx, "f"))
        await in_transaction("g", lambda tx: tx.get("g"))
        await done(old.get("h"))
        with pytest.raises(WrongType, match="get_in"):
            await in_transaction("h", lambda tx: tx.get("a"))
        old.decode(await done(clerk.get("h")))
        await done(users.put("i", ANN))
        await done(old.put("i", changed))
        assert await done(users.get_many([*"abcdefghi"])) == dict.fromkeys("abcdefgi", User("Anne", 30)) | {"h": ANN}

    run_with_clerk(work)


@pytest.mark.slow
def test_a_job_keeps_unknown_fields_when_its_value_is_replaced(run_with_clerk):
    @dataclass
    class Old:
        name: str

    async def work(clerk):
        new, old = clerk.typed(User).queue("q"), clerk.typed(Old).queue("q")
        await done(new.put(ANN))
        await done((await done(old.next())).give_back(value=Old("Anne")))
        await done((await done(old.next())).fail("no luck", value=Old("Anna")))
        assert [job.value for job in await done(new.jobs("failed"))] == [User("Anna", 30)]

    run_with_clerk(work)


def test_a_put_without_a_read_replaces_the_whole_value(run_with_clerk):
    @dataclass
    class Old:
        name: str

    async def work(clerk):
        await done(clerk.typed(User).put("a", ANN))
        await done(clerk.typed(Old).put("a", Old("Bob")))
        assert await done(clerk.get("a")) == '{"name":"Bob"}'

    run_with_clerk(work)


def test_a_live_dictionary_reports_only_the_invalid_key(run_with_clerk):
    async def work(clerk):
        users = clerk.typed(User)
        await done(users.put("u/ann", ANN))
        live = await enter(users.live_dict("u/"))
        assert live.copy() == dict(live.items()) == {"u/ann": ANN}
        await done(clerk.put("u/bad", "5"))
        await done(live.changed())
        assert live["u/ann"] == ANN and "u/bad" in live and len(live.keys()) == 2
        with pytest.raises(WrongType, match="'u/bad'"):
            live.get("u/bad")
        live.close()

    run_with_clerk(work)


def test_a_blocking_view_and_its_queue_can_be_pickled(node):
    with blocking.Clerk(node) as clerk:
        users, queue = pickle.loads(pickle.dumps((clerk.typed(User), clerk.typed(User).queue("pickled"))))
        with users._clerk:
            queue.put(ANN)
            for job in queue:
                with job:
                    users.put("pickled", job.value)
                break
            assert clerk.typed(User).get("pickled") == ANN and queue.count() == 0


@pytest.mark.parametrize("module", [twisted_kv, blocking, with_asyncio])
def test_generic_classes_can_be_inspected_and_pickled(module):
    """Both would fail if the classes declared type parameters instead of using ``TypeVar``."""
    assert "value" in get_type_hints(module.JobQueue.put)
    assert pickle.loads(pickle.dumps(module.Job[str])) == module.Job[str]
