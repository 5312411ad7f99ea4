"""Runs archivers beside the other clients, and compares every state in their archive with the reference model.

The archivers are restarted, run twice, lose their storage and get a wrong clock. A ``ChainClient`` makes writes that
depend on each other, so that a state with an effect but without its cause can be recognized.
"""

import shutil
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import groupby, islice
from operator import attrgetter
from pathlib import Path
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.transactions import Get, Put
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.errors import KVError
from twisted_kv.interfaces import INetwork
from twisted_kv.operations.admin.backup_directory import Archive, open_archive
from twisted_kv.operations.admin.backup_targets import Target
from twisted_kv.operations.admin.change_feed import ChangeFeed, KeyChange
from twisted_kv.operations.archive.archiver import Archiver, ArchiverSettings
from twisted_kv.operations.archive.ranges import Base, find_ranges, in_sequence, read_sequence
from twisted_kv.operations.archive.segments import Line, find_lines
from twisted_kv.simulation.checkers.reference_model import ReferenceModel
from twisted_kv.simulation.workloads.actor import ClerkOwner, ClientContext
from twisted_kv.simulation.workloads.cross_shard import ACCOUNTS, PREFIX
from twisted_kv.simulation.world.world import between, chance, one_of
from twisted_kv.state_machine.journal_commands import JOURNAL_REQUESTS
from twisted_kv.state_machine.rows import Value
from twisted_kv.transport.protocol import ADM_JOURNAL

CHAIN: Final = f"{PREFIX}chain/"
CHAIN_PAUSE_SECONDS: Final = (0.0, 0.03)
SETTINGS: Final = ArchiverSettings(0.15, 0.4, 1.0, 2000, 20_000)
DELAY_SECONDS: Final = (0.05, 0.15)
EVENT_SECONDS: Final = (0.3, 2.0)
LAST_SECONDS: Final = 1.0
"""How long the archiver runs after the last backup, to store the changes up to it."""
MANY_STAMPS: Final = 20
EPOCH: Final = 1_800_000_000
CLOCK_STEPS: Final = (-7200.0, -5.0, 5.0, 86400.0)


class ChainClient(ClerkOwner):
    """Creates numbered keys with two Clerks. Each Clerk has written or read a key before it creates the next one."""

    def __init__(self, context: ClientContext) -> None:
        super().__init__(context)
        self._clerks = [self._make_clerk(), self._make_clerk()]
        self._count = 0

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *CHAIN_PAUSE_SECONDS))
        with suppress(KVError):
            if self._count and chance(self._random, 0.3) and await self._read(f"{CHAIN}{self._count - 1}."):
                self._clerks.reverse()
            key, clerk = f"{CHAIN}{self._count}.", self._clerks[0]
            if self._count and chance(self._random, 0.3):
                # Only the transaction itself, and not this Clerk, has seen the previous key.
                steps = [Put(key, "1"), Get(f"{CHAIN}{self._count - 1}.")]
                await self._clerks[1].transact((), steps, timeout=self._timeout)  # type: ignore[arg-type]
                self._clerks.reverse()
            elif chance(self._random, 0.3):
                await clerk.transact((), [Put(key, "1"), Put(f"{key}copy", "1")], timeout=self._timeout)
            else:
                await clerk.put(key, "1", timeout=self._timeout)
            self._count += 1

    async def _read(self, key: str) -> bool:
        """Return whether the other Clerk finds a key."""
        clerk = self._clerks[1]
        match one_of(self._random, ("get", "scan", "transaction")):
            case "get":
                return bool(await clerk.get(key, timeout=self._timeout))
            case "scan":
                return key in [found async for found, _ in clerk.items(key, timeout=self._timeout)]
        return (await clerk.transact((), [Get(key)], timeout=self._timeout)).results[0] is not None


class _UnevenNetwork:
    """Delays the requests that raise stamps, so that the groups' stamps differ for a good part of each round."""

    def __init__(self, network: INetwork, clock: IReactorTime, random: Random) -> None:
        self._network = network
        self._clock = clock
        self._random = random

    def __getattr__(self, name: str) -> Any:
        return getattr(self._network, name)

    def call(self, endpoint: str, verb: str, body: bytes, *arguments: Any) -> Deferred[bytes]:
        if verb != ADM_JOURNAL or JOURNAL_REQUESTS.decode(body).advance is None or chance(self._random, 0.5):
            return self._network.call(endpoint, verb, body, *arguments)
        seconds = between(self._random, *DELAY_SECONDS)
        return deferLater(self._clock, seconds).addCallback(
            lambda _: self._network.call(endpoint, verb, body, *arguments)
        )


class ArchiveClient(ClerkOwner):
    """Archives the cluster into a folder under ``path``, and checks the folder when it is stopped.

    Args:
        controllers: returns the controllers' current endpoints.
        take_backup: tries to take a backup, which is then passed to ``add_backup``.
        reach: reports a rare event.
    """

    def __init__(
        self,
        context: ClientContext,
        controllers: Callable[[], Sequence[str]],
        path: str,
        model: ReferenceModel,
        take_backup: Callable[[], Awaitable[None]],
        reach: Callable[[str], None],
    ) -> None:
        super().__init__(context)
        self._network: Any = _UnevenNetwork(self._make_clerk().router.network, self._clock, self._random)
        self._controllers = controllers
        self._model = model
        self._take_backup = take_backup
        self.reach = reach
        self._folder = Target(str(Path(path, "archive")))
        self._archivers = RunningTasks()
        self._offset = float(EPOCH)
        self._is_storage_down = False
        self._backup_count = 0

    def add_backup(self, archive: Archive) -> None:
        """Check a backup that has a stamp, and copy it into the folder."""
        if "stamp" in archive.manifest.configuration:
            self.violations += self._check_chain(_values_of(archive), "a backup", True)
            self._backup_count += 1
            name = f"backup-{datetime.fromtimestamp(EPOCH + self._backup_count, UTC):%Y%m%dT%H%M%SZ}"
            shutil.copytree(archive.directory, Path(self._folder.location, f"{name}-{archive.manifest.cluster[:8]}"))

    async def _run(self) -> None:
        Path(self._folder.location).mkdir(exist_ok=True)
        self._start_archiver()
        await deferLater(self._clock, SETTINGS.stamp_seconds)
        await self._take_backup()
        while not self._stopping:
            await self._act()
        self._is_storage_down = False
        await self._take_backup()
        await deferLater(self._clock, LAST_SECONDS)
        self._archivers.cancel()
        bases = {found.line.name: found.bases for found in find_ranges(self._folder)}
        for line in find_lines(self._folder):
            self.violations += islice(self._check_line(line, bases.get(line.name, [])), 1)
        self.idle = True

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *EVENT_SECONDS))
        event = one_of(self._random, ("nothing", "nothing", "restart", "restart", "twice", "storage", "clock"))
        self._is_storage_down = event == "storage"
        if event == "clock":
            self._offset += one_of(self._random, CLOCK_STEPS)
        if event == "restart":
            self._archivers.cancel()
        if event in ("restart", "twice"):
            self._start_archiver()

    def _start_archiver(self) -> None:
        def wall() -> float:
            return self._offset + self._clock.seconds()

        def make_feed() -> ChangeFeed:
            return ChangeFeed(self._network, self._clock, self._random, self._controllers(), wall)

        archiver = Archiver(make_feed, self._folder, self._clock, self._random, wall, self._use, settings=SETTINGS)
        self._archivers.start(archiver.run()).addErrback(lambda failure: self.violations.append(failure.getTraceback()))

    def _use(self, work: Callable[[], Any]) -> Deferred[Any]:
        def run() -> Any:
            if self._is_storage_down:
                raise OSError("the storage is down")
            return work()

        return deferLater(self._clock, between(self._random, 0.0, 0.05), maybeDeferred, run)

    # ── checks ─────────────────────────────────────────────────────────────────────────────────────

    def _check_line(self, line: Line, bases: list[Base]) -> Iterator[str]:
        """Replay a line. Each stamp must be consistent, and lead from each backup to the next."""
        if not (names := [*line.names()]):
            return
        sequence = [*in_sequence(names, names[0].after)]
        yield from [f"the segment before {name.file} is missing" for stamp, name in sequence if name.after > stamp]
        changes = [change for segment in read_sequence(line, sequence) for change in segment.changes]
        by_stamp = {stamp: [*same] for stamp, same in groupby(changes, attrgetter("stamp"))}
        if len(by_stamp) >= MANY_STAMPS:
            self.reach("archive with many states")
        values: dict[str, Value | None] = {}
        is_whole = False
        for stamp, same in (by_stamp | {names[-1].last + 1: []}).items():
            while bases and bases[0].stamp < stamp:
                saved = _values_of(open_archive(Path(bases.pop(0).backup.target.location)))
                if is_whole:
                    self.reach("archive compared with a later backup")
                keys = values.keys() | saved.keys() if is_whole else values.keys()
                if different := sorted([key for key in keys if values.get(key) != saved.get(key)]):
                    yield f"before stamp {stamp}, the archive differs from a backup in {different}"
                values, is_whole = saved, True
            for change in same:
                if wrong := self._check_change(change, values.get(change.key, None if is_whole else change.old)):
                    yield f"the archived {change} {wrong}"
                values[change.key] = change.new
            amounts = [int(each.new or 0) - int(each.old or 0) for each in same if each.key in ACCOUNTS]
            if sum(amounts) and not self._has_lost_writes:
                yield f"the changes of the balances with stamp {stamp} add up to {sum(amounts)}"
            yield from self._check_chain(values, f"the archive at stamp {stamp}", is_whole)

    def _check_change(self, change: KeyChange, value: Value | None) -> str:
        if change.old != value:
            return f"follows the value {value!r}"
        if self._has_lost_writes:
            return ""
        made, _ = self._model.history_of(change.shard).find(change.key, change.revision)
        if made is None:
            return "was never made"
        expected = None if made.new is None or made.new.lease else made.new.value
        return "" if change.new == expected else f"should have the value {expected!r}"

    def _check_chain(self, values: Mapping[str, Value | None], name: str, is_whole: bool) -> Iterator[str]:
        """Check that no link is missing. Without ``is_whole``, only the keys that have changed in a line are known."""
        numbers = {int(key[len(CHAIN) :].partition(".")[0]) for key in values if key.startswith(CHAIN)}
        missing = {*range(0 if is_whole else min(numbers, default=0), max(numbers, default=0))} - numbers
        if missing and not self._has_lost_writes:
            yield f"{name} has link {max(numbers)} of the chain, but not {sorted(missing)}"

    @property
    def _has_lost_writes(self) -> bool:
        return self._model.has_forgotten or bool(self._model.rolled_back)


def _values_of(archive: Archive) -> dict[str, Value | None]:
    return {each.key: each.value for shard in archive.manifest.shards for each in archive.read_shard(shard)}
