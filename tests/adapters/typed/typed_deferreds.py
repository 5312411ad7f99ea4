"""A user's program for the type checker; every ignored line must be an error."""

from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import react

from twisted_kv import (
    Clerk,
    Configuration,
    ControllerClerk,
    Is,
    JobQueue,
    KeyWatch,
    KVError,
    Lease,
    LiveDict,
    Lock,
    Once,
    Put,
    Tx,
)


async def pay(tx: Tx) -> int:
    tx.increment("ann", -5)
    tx.put("bob", 5)  # type: ignore[arg-type]
    return len(await tx.get_many(["ann", "bob"]))


async def transfer(clerk: Clerk) -> None:
    count: int = await clerk.transaction(pay, timeout=2.0)
    text: str = await clerk.transaction(pay)  # type: ignore[arg-type]
    print(count, text, await clerk.get_many(["ann"], atomic=True))


async def coordinate(clerk: Clerk) -> None:
    async with await clerk.lease(ttl=3) as lease:
        await clerk.put("x", "y", lease=lease)
        await clerk.transact(when=[Is("x", exists=True)], then=[Put("x", "y", lease=lease)])
        keep(lease)
    async with clerk.lock("x") as lock, clerk.election("x", "web-1") as term, clerk.once("x", 60) as job:
        hold(lock, term, job)
    begin(clerk.watch("x"), clerk.live_dict("x"), clerk.queue("x"))


def keep(lease: Lease) -> None: ...
def hold(lock: Lock, term: Lock, job: Once) -> None: ...
def begin(watch: KeyWatch, keys: LiveDict, queue: JobQueue) -> None: ...


async def main(reactor: Any) -> None:
    clerk = Clerk(["tcp:127.0.0.1:7000"], reactor)
    put: Deferred[None] = clerk.put("k", b"v", timeout=2.0)
    await put
    await clerk.append(key="k", value="w")
    value: str | None = await clerk.get("k", default=None)
    there: bool = await clerk.delete("k")
    print(value, there, (await clerk.configuration()).shards)
    await clerk.close()

    clerk.put("k")  # type: ignore[call-arg]
    clerk.put("k", 3)  # type: ignore[arg-type]
    clerk.get("k", tiemout=2.0)  # type: ignore[call-arg]
    admin = ControllerClerk(["tcp:127.0.0.1:7000"], reactor)
    try:
        newest: Configuration = await admin.join({100: ["tcp:127.0.0.1:7101"]}, timeout=30.0)
        print(newest.groups)
    except KVError as error:
        print(error.definite)
    await admin.close()
    Clerk(7000, reactor)  # type: ignore[arg-type]
    Clerk(["tcp:127.0.0.1:7000"], reactor, unheard_of=True)  # type: ignore[call-arg]


if __name__ == "__main__":
    react(lambda reactor: ensureDeferred(main(reactor)))
