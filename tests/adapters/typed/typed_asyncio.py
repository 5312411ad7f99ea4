"""A user's program for the type checker; every ignored line must be an error."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from dramatiq import Message

import twisted_kv.blocking
from twisted_kv.asyncio import (
    Change,
    Clerk,
    Configuration,
    ControllerClerk,
    Entry,
    Is,
    Job,
    JobQueue,
    KVError,
    Lease,
    LiveDict,
    Lock,
    Once,
    Put,
    Tx,
    Watch,
)
from twisted_kv.dramatiq import Broker


async def pay(tx: Tx) -> int:
    tx.increment("ann", -5)
    tx.put("bob", 5)  # type: ignore[arg-type]
    Broker().send_in(tx, Message("default", "ship", (), {}, {}))
    return len(await tx.get_many(["ann", "bob"])) + await tx.exists("ann")


async def transfer(clerk: Clerk) -> None:
    count: int = await clerk.transaction(pay, timeout=2.0)
    text: str = await clerk.transaction(pay)  # type: ignore[arg-type]
    print(count, text, await clerk.get_many(["ann"], atomic=True))


async def coordinate(clerk: Clerk) -> None:
    async with await clerk.lease(ttl=3) as lease:
        await clerk.put("x", "y", lease=lease)
        await clerk.put_many({"x": "y"}, lease=lease)
        await clerk.transact(when=[Is("x", exists=True)], then=[Put("x", "y", lease=lease)])
        keep(lease)
    async with clerk.lock("x") as lock, clerk.election("x", "web-1") as term, clerk.once("x", 60) as job:
        hold(lock, term, job)
    begin(clerk.watch("x"), clerk.live_dict("x"), clerk.queue("x"))
    entry: Entry | None = await clerk.entry("x")
    print(entry)

    await clerk.put("x", "y", lease="lease")  # type: ignore[arg-type]
    await clerk.put("x", "y", lease=clerk.lease(3))  # type: ignore[arg-type]


def keep(lease: Lease) -> None: ...
def hold(lock: Lock, term: Lock, job: Once) -> None: ...
def begin(watch: Watch, keys: LiveDict, queue: JobQueue) -> None: ...
def on_change(change: Change, job: Job) -> None: ...
def of_either_kind(clerk: Clerk | twisted_kv.blocking.Clerk) -> None: ...


async def main() -> None:
    async with Clerk(["tcp:127.0.0.1:7000"]) as clerk:
        put: Coroutine[Any, Any, None] = clerk.put("k", b"v", timeout=2.0)
        await put
        await clerk.append(key="k", value="w")
        value: str | None = await clerk.get("k", default=None)
        there: bool = await clerk.delete("k")
        first, second = await asyncio.gather(clerk.configuration(), clerk.delete("k"))
        shards: tuple[int, ...] = first.shards
        async with asyncio.TaskGroup() as group:
            group.create_task(clerk.put("k", "v"))
        print(value, there, second, shards, (await clerk.scan(0, None, 4096)).keys)

        await clerk.put("k")  # type: ignore[call-arg]
        await clerk.put("k", 3)  # type: ignore[arg-type]
        await clerk.put("k", "v", 2.0)  # type: ignore[call-arg]
        await clerk.get("k", tiemout=2.0)  # type: ignore[call-arg]
        number: int = await clerk.delete("k") + "1"  # type: ignore[operator]
        print(number)
    admin = ControllerClerk(["tcp:127.0.0.1:7000"])
    newest: Configuration = await admin.query()
    await admin.join({100: ["tcp:127.0.0.1:7101"]}, timeout=30.0)
    await admin.leave("100")  # type: ignore[arg-type]
    await admin.close()
    print(newest.groups)
    Clerk(7000)  # type: ignore[arg-type]
    Clerk(["tcp:127.0.0.1:7000"], unheard_of=True)  # type: ignore[call-arg]


if __name__ == "__main__":
    try:
        asyncio.run(main())
    except KVError as error:
        print(error.definite)
