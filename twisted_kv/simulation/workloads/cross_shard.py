"""Clients with transactions over several shards: appends to lists, transfers, scans, random steps, and backups.

A ``TransactionHistory`` checks the appends, transfers and scans from the clients' side. The reference model checks all
transactions as the servers execute them.
"""

import re
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.calls.optimistic import Tx
from twisted_kv.client.calls.transactions import Append, Get, Increment, Is, Put
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import Archive, ArchiveWriter
from twisted_kv.simulation.checkers.serializability import TransactionHistory
from twisted_kv.simulation.workloads.actor import ClerkOwner, ClientContext
from twisted_kv.simulation.workloads.keys import SharedKeys
from twisted_kv.simulation.world.world import between, chance, one_of, shuffled
from twisted_kv.state_machine.keys.leases import LeaseChange
from twisted_kv.state_machine.transactions import Condition, Step, Transaction

PREFIX: Final = "spanning/"
"""The prefix of all keys that these clients use."""
LISTS: Final = [f"{PREFIX}list{number}" for number in range(6)]
ACCOUNTS: Final = [f"{PREFIX}account{number}" for number in range(5)]
"""The accounts, which start at 0 and can be overdrawn."""
PAIR: Final = {f"{PREFIX}credit": "5", f"{PREFIX}debit": "-5"}
"""Two keys that are created and deleted together."""
TAGS: Final = [f"{PREFIX}{{key{number}}}/" for number in range(4)]
RANGES: Final = [f"{PREFIX}{{range{number}}}/" for number in range(3)]
"""The prefixes of ranges to which keys are only added."""
COINS: Final = f"{PREFIX}{{coins}}/"
"""The prefix of keys whose values add up to 0, and which are repeatedly replaced."""
PAUSE_SECONDS: Final = (0.0, 0.15)
BUYERS: Final = 8
BURST_PAUSE_SECONDS: Final = (0.1, 0.8)
TTL_MS: Final = (50, 300, 1500)
BACKUP_PAUSE_SECONDS: Final = (0.2, 2.5)
BACKUP_SECONDS: Final = 1.0


class CrossShardClient(ClerkOwner):
    """Runs one transaction at a time, and ignores errors."""

    def __init__(self, context: ClientContext, history: TransactionHistory) -> None:
        super().__init__(context)
        self._clerk = self._make_clerk()
        self._history = history

    async def _act(self) -> None:
        with suppress(KVError):
            await self._transact()
        await deferLater(self._clock, between(self._random, *PAUSE_SECONDS))

    async def _transact(self) -> None:
        raise NotImplementedError

    def _some(self, keys: Sequence[str], least: int, most: int) -> Sequence[str]:
        return shuffled(self._random, keys)[: one_of(self._random, range(least, most + 1))]


class ListClient(CrossShardClient):
    """Reads some lists and appends to some: by transactions, atomic reads, and calls on one key."""

    _count = 0

    async def _transact(self) -> None:
        self._count += 1
        clerk, item = self._clerk, f"<{self._name}.{self._count}>"
        read = self._some(LISTS, 0, 3)
        written = self._some(LISTS, 0 if read else 1, 2)
        with self._history.transaction(self._name) as recorded:
            for key in written:
                recorded.appends(key, item)
            if not written:
                values = await self._read(read)
            elif not read and len(written) == 1:
                values = {}
                await clerk.append(written[0], item, timeout=self._timeout)
            else:
                steps = [*map(Get, read), *[Append(key, item) for key in written]]
                done = await clerk.transact((), steps, timeout=self._timeout)  # type: ignore[arg-type]
                values = {entry.key: entry.value for entry in done.results if entry is not None}
            for key in read:
                recorded.read(key, re.findall("<.*?>", values.get(key, "")))

    async def _read(self, keys: Sequence[str]) -> dict[str, str]:
        if len(keys) > 1:
            return await self._clerk.get_many(keys, atomic=True, timeout=self._timeout)
        if chance(self._random, 0.5):
            return {keys[0]: await self._clerk.get(keys[0], timeout=self._timeout)}
        return {key: value async for key, value in self._clerk.items(keys[0], timeout=self._timeout)}


class TransferClient(CrossShardClient):
    """Transfers amounts between accounts, and reads all balances."""

    async def _transact(self) -> None:
        (source, target), amount = self._some(ACCOUNTS, 2, 2), one_of(self._random, range(1, 10))
        match one_of(self._random, ("increments", "function", "read", "read by function", "pair", "read pair")):
            case "increments":
                steps = [Increment(source, -amount), Increment(target, amount)]
                await self._clerk.transact((), steps, timeout=self._timeout)
            case "function":
                await self._clerk.transaction(partial(_transfer, source, target, amount), timeout=self._timeout)
            case "pair":
                await self._clerk.put_many(PAIR, atomic=True, timeout=self._timeout)
                await self._clerk.delete_many(PAIR, atomic=True, timeout=self._timeout)
            case "read pair":
                with self._history.transaction(self._name) as recorded:
                    done = await self._clerk.transact((), [*map(Get, PAIR)], timeout=self._timeout)
                    recorded.read_balances(int(entry.value) for entry in done.results if entry is not None)
            case how:
                with self._history.transaction(self._name) as recorded:
                    if how == "read":
                        balances = await self._clerk.get_many([*ACCOUNTS, *PAIR], atomic=True, timeout=self._timeout)
                    else:
                        balances = await self._clerk.transaction(_read_one_by_one, timeout=self._timeout)
                    recorded.read_balances(map(int, balances.values()))


class BuyerClient(CrossShardClient):
    """Sends bursts of transactions, each of which writes its own key and the same one or two hot keys."""

    _count = 0

    async def _transact(self) -> None:
        buy = one_of(self._random, (self._append, self._pay, self._pay_or_refund, *[self._pay_or_check] * 2))
        await wait_for_all([ensureDeferred(buy(Put(f"{PREFIX}order{number}", ""))) for number in range(BUYERS)])
        await deferLater(self._clock, between(self._random, *BURST_PAUSE_SECONDS))

    async def _append(self, order: Put) -> None:
        self._count += 1
        key, item = LISTS[0], f"<{self._name}.{self._count}>"
        with suppress(KVError), self._history.transaction(self._name) as recorded:
            recorded.appends(key, item)
            done = await self._clerk.transact((), [order, Get(key), Append(key, item)], timeout=self._timeout)
            recorded.read(key, re.findall("<.*?>", done.results[1].value) if done.results[1] else ())

    async def _pay(self, order: Put) -> None:
        with suppress(KVError):
            steps = (order, Increment(ACCOUNTS[0], -1), Increment(ACCOUNTS[1], 1))
            await self._clerk.transact((), steps, timeout=self._timeout)

    async def _pay_or_refund(self, order: Put) -> None:
        """Let the order's key choose the branch, so that the accounts' groups often assume the wrong one."""
        pay, refund = ([Increment(ACCOUNTS[0], -amount), Increment(ACCOUNTS[1], amount)] for amount in (1, -1))
        when = [Is(order.key, exists=chance(self._random, 0.5))]
        with suppress(KVError):
            await self._clerk.transact(when, [order, *pay], refund, timeout=self._timeout)

    async def _pay_or_check(self, order: Put) -> None:
        """Mix in transactions that can be decided without an account's vote, or that only have a condition there."""
        if chance(self._random, 0.4):
            await self._pay_or_refund(order)
            return
        when = [Is(key, exists=chance(self._random, 0.5)) for key in (order.key, *ACCOUNTS[:2])]
        pay = [Increment(ACCOUNTS[0], -1), Increment(ACCOUNTS[1], 1)] if chance(self._random, 0.7) else []
        with suppress(KVError):
            await self._clerk.transact(when, [order, *pay], timeout=self._timeout)


async def _transfer(source: str, target: str, amount: int, tx: Tx) -> None:
    for key, change in ((source, -amount), (target, amount)):
        tx.put(key, str(int(await tx.get(key, "0")) + change))


async def _read_one_by_one(tx: Tx) -> dict[str, str]:
    return {key: await tx.get(key, "0") for key in ACCOUNTS}


class RangeClient(CrossShardClient):
    """Scans and counts key ranges inside transaction functions, while adding and replacing keys in these ranges."""

    _count = 0

    async def _transact(self) -> None:
        self._count += 1
        name = f"{one_of(self._random, 'amz')}-{self._name}.{self._count}"
        with self._history.transaction(self._name) as recorded:
            if chance(self._random, 0.3):
                function = partial(_replace_coin, name if chance(self._random, 0.6) else "")
                recorded.read_balances(await self._clerk.transaction(function, timeout=self._timeout))
                return
            read = {prefix: chance(self._random, 0.5) for prefix in self._some(RANGES, 1, 2)}
            added = [prefix + name for prefix in self._some(RANGES, 0, 1)]
            for key in added:
                recorded.adds(key.removesuffix(name), key)
            found = await self._clerk.transaction(partial(_scan_and_add, read, added), timeout=self._timeout)
            for prefix, keys in found.items():
                recorded.read_range(prefix, keys)


async def _scan_and_add(read: Mapping[str, bool], added: Sequence[str], tx: Tx) -> dict[str, list[str] | int]:
    """Read ranges and add keys. ``read`` maps each prefix to whether its keys are only counted."""
    found: dict[str, list[str] | int] = {}
    for prefix, is_counted in read.items():
        found[prefix] = await tx.count(prefix) if is_counted else [key async for key in tx.keys(prefix)]
    for key in added:
        tx.put(key, "")
    return found


async def _replace_coin(name: str, tx: Tx) -> list[int]:
    """Move the first coin's value to the key ``name``, if given. Return all coins' values, read in two scans."""
    first = [item async for item in tx.items(COINS, limit=1)]
    if name and not first:
        tx.put(COINS + name, "5")
        tx.put(f"{COINS}{name}-change", "-5")
    elif name:
        tx.delete(first[0][0])
        tx.put(COINS + name, first[0][1])
    halves = (tx.items(COINS, end=COINS + "n"), tx.items(COINS, start=COINS + "n"))
    return [int(value) for half in halves async for _, value in half]


class RandomStepsClient(CrossShardClient):
    """Uses conditions, ranges, refused steps, keys that expire, and leases. Its conditions also lock shared keys."""

    def __init__(self, context: ClientContext, history: TransactionHistory, shared: SharedKeys) -> None:
        super().__init__(context, history)
        self._shared = shared

    async def _transact(self) -> None:
        random, tags = self._random, self._some(TAGS, 1, 3)
        if chance(random, 0.3):
            action = one_of(random, ("grant", "grant", "renew", "revoke"))
            change = LeaseChange(action, 1, one_of(random, TTL_MS))  # type: ignore[arg-type]
            await self._clerk.router.change_lease(tags[0], change, self._timeout)
            return
        keys = [*self._some([tag + "a" for tag in TAGS], 0, 1), *self._some(self._shared.names, 0, 1)]
        when = tuple([Condition(key, "version", one_of(random, ("<", ">")), 1) for key in keys])
        then, otherwise = (tuple([self._draw_step(tag) for tag in tags]) for _ in range(2))
        if chance(random, 0.1):  # bytes cannot be appended to text
            then += (Step("p", f"{tags[0]}a", "text", None, TTL_MS[0]), Step("a", f"{tags[0]}a", None, b"bytes"))
        await self._clerk.router.execute(tags[0], Transaction(when, then, otherwise), self._timeout)

    def _draw_step(self, tag: str) -> Step:
        key, tells_old = tag + one_of(self._random, "ab"), chance(self._random, 0.5)
        end = one_of(self._random, (None, f"{tag}c"))
        return one_of(
            self._random,
            (
                Step("p", key, "text", None, one_of(self._random, TTL_MS), tells_old=tells_old),
                Step("p", key, "text", None, one_of(self._random, TTL_MS)),
                Step("p", key, "leased", lease=1),
                Step("g", key, end=end),
                Step("d", key, end=end, tells_old=tells_old),
            ),
        )


class BackupClient(CrossShardClient):
    """Takes backups, and records the balances in each.

    Args:
        controllers: returns the controllers' current endpoints.
        path: a directory for the backups.
        on_backup: called for each completed backup.
    """

    def __init__(
        self,
        context: ClientContext,
        history: TransactionHistory,
        controllers: Callable[[], Sequence[str]],
        path: str,
        on_backup: Callable[[Archive], None],
    ) -> None:
        super().__init__(context, history)
        self._controllers = controllers
        self._path = path
        self._on_backup = on_backup
        self._running_count = 0

    @property
    def is_taking(self) -> bool:
        """Whether a backup is running."""
        return self._running_count > 0

    async def take(self) -> None:
        """Try to take one backup."""
        self._running_count += 1
        with suppress(CommandRefused, KVError):
            async with taking_backup(self._clerk, self._controllers(), self._path, BACKUP_SECONDS) as written:
                stored = [each for shard in written.manifest.shards for each in written.read_shard(shard)]
                self._on_backup(written)
            with self._history.transaction(self._name) as recorded:
                recorded.read_balances(int(each.value) for each in stored if each.key in ACCOUNTS)
        self._running_count -= 1

    async def _transact(self) -> None:
        await deferLater(self._clock, between(self._random, *BACKUP_PAUSE_SECONDS))
        await self.take()


@asynccontextmanager
async def taking_backup(clerk: Clerk, controllers: Sequence[str], path: str, seconds: float) -> AsyncIterator[Archive]:
    """Take a backup over a Clerk's network, into a temporary folder under ``path``."""
    router = clerk.router
    with tempfile.TemporaryDirectory(dir=path) as folder:
        archive = ArchiveWriter(Path(folder, "backup"))
        # A backup whose request is lost must end within the time that a run gives its last calls.
        parts = router.network, router.clock, router.random
        backup = Backup(*parts, controllers, archive, seconds, lambda *_: None, snapshot_seconds_max=5.0)
        yield Archive(archive.directory, await backup.take(lambda: "2000-01-01T00:00:00Z"))
