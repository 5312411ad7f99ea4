"""The two clients of the benchmark ``overload``: ``python -m benchmarks.loads.overload ROLE CONTROLLER``.

For each line ``KIND CALLERS CLERKS SECONDS`` on its standard input, the client ``callers`` prepares the work and prints
a line, and then does the work and prints its outcome as JSON. For each line with a number of seconds, the client
``duties`` prints by how much the groups were late with configurations and with the expiry of leases meanwhile.
"""

import json
import os
import sys
import time
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from itertools import count, islice
from typing import Any, Final

from twisted.internet.defer import ensureDeferred, gatherResults
from twisted.internet.task import deferLater, react
from twisted.internet.threads import deferToThread

from twisted_kv import Clerk, ControllerClerk, KVError, Put
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTIONS, Step, Transaction

KEYS: Final = 3000
VALUE_BYTES: Final = 2_000_000
TIMEOUT_SECONDS: Final = 60.0
TAG: Final = "{one}"
"""Of the keys in one shard. The leases are in this shard too."""
LONG_PER_SECOND: Final = 25
"""So many long operations are prepared for each second of a measurement, which ends early if all are done."""
LEASE_SECONDS: Final = 1.0
POLL_SECONDS: Final = 0.05

Work = Callable[[Clerk, int], Awaitable[Any]]
"""Does one piece of work for the caller with this number."""


def shard_of(key: str, owners: Sequence[int]) -> int:
    """Return the shard of a key that has no tag."""
    return zlib.crc32(key.encode()) % len(owners)


def spare_shard(owners: Sequence[int]) -> int:
    """Return the shard that the duties move. It stays empty."""
    return (shard_of(TAG[1:-1], owners) + 1) % len(owners)


class Callers:
    """Prepares each kind of work, and returns its function."""

    def __init__(self, clerk: Clerk, owners: Sequence[int], callers: int, seconds: float) -> None:
        self._clerk, self._owners, self._callers, self._seconds = clerk, owners, callers, seconds
        self._busy = {owners[shard_of(TAG[1:-1], owners)]}
        self.work_left = float("inf")

    def _keys(self, prefix: str, number: int, gids: Collection[int]) -> list[str]:
        shards = {shard for shard, gid in enumerate(self._owners) if gid in gids} - {spare_shard(self._owners)}
        keys = (f"{prefix}/{each}" for each in count())
        return [*islice((key for key in keys if shard_of(key, self._owners) in shards), number)]

    def _writing(self, keys_of: Callable[[str], Sequence[str]]) -> Work:
        """Each write has new keys, so that few callers do the same work as many."""
        self.work_left = number = self._callers + round(LONG_PER_SECOND * self._seconds)
        steps = [[Put(key, "x") for key in keys_of(os.urandom(4).hex())] for _ in range(number)]
        return lambda clerk, _: clerk.transact((), steps.pop())

    async def puts(self) -> Work:
        keys = self._keys("put", self._callers, self._busy)
        return lambda clerk, caller: clerk.put(keys[caller], "v" * 256)

    async def values(self) -> Work:
        keys, value = self._keys("value", 10, self._busy), os.urandom(VALUE_BYTES)
        return lambda clerk, caller: clerk.put(keys[caller % len(keys)], value)

    async def shard(self) -> Work:
        return self._writing(lambda prefix: [f"{TAG}{prefix}/{key}" for key in range(KEYS)])

    async def group(self) -> Work:
        return self._writing(lambda prefix: self._keys(prefix, KEYS, self._busy))

    async def groups(self) -> Work:
        return self._writing(lambda prefix: self._keys(prefix, KEYS, self._owners))

    async def deletions(self) -> Work:
        prefixes = [f"{TAG}old{number}/" for number in range(max(1, round(LONG_PER_SECOND * self._seconds)))]
        for prefix in prefixes:
            await self._clerk.transact((), [Put(f"{prefix}{key}", "x") for key in range(KEYS)])
        self.work_left = len(prefixes)

        def delete(clerk: Any, _: int) -> Any:
            prefix = prefixes.pop()
            if hasattr(clerk, "delete_prefix"):
                return clerk.delete_prefix(prefix)
            # Version 0.2.0 has this step only for its listeners.
            deletion = Transaction((), (Step("d", prefix, end=f"{prefix[:-1]}0"),))
            return clerk._begin(TRANSACT, prefix, TRANSACTIONS.encode(deletion), None, None)

        return delete

    async def scans(self) -> Work:
        await self._clerk.put_many(dict.fromkeys(self._keys("scan", KEYS, self._busy), "v" * 256))

        async def scan(clerk: Clerk, _: int) -> None:
            assert len([item async for item in clerk.items("scan/")]) == KEYS

        return scan

    async def jobs(self) -> Work:
        queues: dict[Clerk, Any] = {}

        async def do_job(clerk: Clerk, _: int) -> None:
            queue = queues.get(clerk) or queues.setdefault(clerk, clerk.queue(f"jobs{self._callers}"))
            await queue.put("job")
            await (await queue.next()).finish()

        return do_job


async def run_callers(reactor: Any, endpoint: str, line: str) -> None:
    """Let each caller begin work until the time is over, and wait for the end of all of it."""
    kind, callers, clerk_count, seconds = line.split()
    clerks = [Clerk(endpoint, reactor, timeout=TIMEOUT_SECONDS) for _ in range(int(clerk_count))]
    controllers = ControllerClerk(endpoint, reactor)
    kinds = Callers(clerks[0], (await controllers.query()).shards, int(callers), float(seconds))
    work: Work = await getattr(kinds, kind)()
    await gatherResults([clerk.put(TAG, "") for clerk in clerks])
    done, errors = Counter[int](), Counter[str]()
    print("prepared", flush=True)
    began = time.monotonic()

    async def call(number: int) -> None:
        while kinds.work_left and (not done[number] or time.monotonic() < began + float(seconds)):
            kinds.work_left -= 1
            try:
                await work(clerks[number % len(clerks)], number)
                done[number] += 1
            except KVError as error:
                errors[type(error).__name__] += 1
                return

    await gatherResults([ensureDeferred(call(number)) for number in range(int(callers))], consumeErrors=True)
    outcome = {"rate": done.total() / (time.monotonic() - began), "errors": errors}
    await gatherResults([controllers.close(), *[clerk.close() for clerk in clerks]])
    print(json.dumps(outcome), flush=True)


async def run_duties(reactor: Any, endpoint: str, line: str) -> None:
    """Move an empty shard and let a lease expire, again and again, and print the longest delay of each."""
    clerk, controllers = Clerk(endpoint, reactor, timeout=TIMEOUT_SECONDS), ControllerClerk(endpoint, reactor)

    async def configure() -> float:
        present = await controllers.query()
        shard, endpoints = spare_shard(present.shards), [at for some in present.groups.values() for at in some]
        num = (await controllers.move(shard, min({*present.shards} - {present.shards[shard]}))).num
        began = time.monotonic()
        while True:
            found = (await controllers.probe(endpoints)).values()
            if {each.gid for each in found if each and each.configuration == num} == {*present.shards}:
                return time.monotonic() - began
            await deferLater(reactor, POLL_SECONDS)

    async def expire() -> float:
        """A lock is a key with a lease. The holder stops renewing it here, as if it had died."""
        lease = await clerk.lease(LEASE_SECONDS)
        await clerk.put(f"{TAG}lock", "", lease=lease)
        lease.close()
        due = time.monotonic() + LEASE_SECONDS
        await deferLater(reactor, LEASE_SECONDS)
        while await clerk.exists(f"{TAG}lock"):
            await deferLater(reactor, POLL_SECONDS)
        return time.monotonic() - due

    async def longest(duty: Callable[[], Awaitable[float]]) -> float:
        ends, delays = time.monotonic() + float(line), list[float]()
        while not delays or time.monotonic() < ends:
            await deferLater(reactor, min(1.0, float(line) / 4))
            try:
                delays.append(await duty())
            except KVError:
                delays.append(TIMEOUT_SECONDS)
        return max(delays)

    delays = await gatherResults([ensureDeferred(longest(duty)) for duty in (configure, expire)], consumeErrors=True)
    await gatherResults([clerk.close(), controllers.close()])
    print(json.dumps(delays), flush=True)


async def main(reactor: Any, role: str, endpoint: str) -> None:
    """Execute the lines of the standard input."""
    while line := await deferToThread(sys.stdin.readline):
        await {"callers": run_callers, "duties": run_duties}[role](reactor, endpoint, line)


if __name__ == "__main__":
    react(main, sys.argv[1:])
