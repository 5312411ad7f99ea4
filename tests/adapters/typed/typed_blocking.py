"""A user's program for the type checker; every ignored line must be an error."""

from concurrent.futures import Future

from twisted_kv.blocking import (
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
    Overloaded,
    Put,
    Tx,
    Watch,
)


def pay(tx: Tx) -> int:
    tx.increment("ann", -5)
    tx.put("bob", 5)  # type: ignore[arg-type]
    return len(tx.get_many(["ann", "bob"]))


def transfer(clerk: Clerk) -> None:
    count: int = clerk.transaction(pay, timeout=2.0)
    text: str = clerk.transaction(pay)  # type: ignore[assignment]
    print(count, text, clerk.get_many(["ann"], atomic=True))


def coordinate(clerk: Clerk) -> None:
    with clerk.lease(ttl=3) as lease:
        clerk.put("x", "y", lease=lease)
        clerk.put_many({"x": "y"}, lease=lease)
        clerk.transact(when=[Is("x", exists=True)], then=[Put("x", "y", lease=lease)])
        keep(lease)
    with clerk.lock("x") as lock, clerk.election("x", "web-1") as term, clerk.once("x", 60) as job:
        hold(lock, term, job)
    begin(clerk.watch("x"), clerk.live_dict("x"), clerk.queue("x"))
    entry: Entry | None = clerk.entry("x")
    print(entry)

    clerk.put("x", "y", lease="lease")  # type: ignore[arg-type]


def keep(lease: Lease) -> None: ...
def hold(lock: Lock, term: Lock, job: Once) -> None: ...
def begin(watch: Watch, keys: LiveDict, queue: JobQueue) -> None: ...
def on_change(change: Change, job: Job) -> None: ...


def main() -> None:
    with Clerk(["tcp:127.0.0.1:7000"]) as clerk:
        clerk.put("k", b"v", timeout=2.0)
        clerk.append(key="k", value="w")
        value: str | None = clerk.get("k", default=None)
        there: bool = clerk.delete("k")
        begun: Future[None] = clerk.futures.put("k", "v", timeout=2.0)
        begun.result()
        names: list[str] = clerk.futures.keys("k", limit=3).result()
        first: list[tuple[str, object]] = [*clerk.futures.items().result()]
        print(names, first, clerk.watch("k").started, clerk.lease(10).ttl)
        shards: tuple[int, ...] = clerk.futures.configuration().result().shards
        print(value, there, shards, clerk.scan(0, None, 4096).keys)

        clerk.put("k")  # type: ignore[call-arg]
        clerk.put("k", 3)  # type: ignore[arg-type]
        clerk.get("k", tiemout=2.0)  # type: ignore[call-arg]
        clerk.futures.put("k", 3)  # type: ignore[arg-type]
        clerk.futures.delete("k").result().upper()  # type: ignore[attr-defined]
    admin = ControllerClerk(["tcp:127.0.0.1:7000"])
    newest: Configuration = admin.query()
    admin.join({100: ["tcp:127.0.0.1:7101"]}, timeout=30.0)
    admin.leave("100")  # type: ignore[arg-type]
    admin.close()
    print(newest.groups)
    Clerk(7000)  # type: ignore[arg-type]
    Clerk(["tcp:127.0.0.1:7000"], unheard_of=True)  # type: ignore[call-arg]


if __name__ == "__main__":
    try:
        main()
    except Overloaded as error:
        print(error.retry_after)
    except KVError as error:
        print(error.definite)
