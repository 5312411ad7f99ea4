"""The workloads that use the stores directly, and the classes for all.

A workload is one or more processes that use the directory of a replica one after the other, each in its own fork. They
write markers before and after each write, from which ``crash_expected_contents`` computes what was acknowledged at
each crash point. Limits are low, so that a few hundred calls reach every code path: the write-ahead log is checkpointed
after 48 KiB instead of 1 MiB, and where a transaction should spill, SQLite's cache has ten pages.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from tests.crash_points.crash_boot import MemberConfig
from tests.crash_points.crash_checks import BALLAST_BYTES, Machine, all_rows
from tests.crash_points.crash_expected_contents import Data, Log, digest, entry_summary, value_checksum
from tests.crash_points.crash_recording import Recorder
from tests.support.row_helpers import write_rows
from twisted_kv.consensus.types import Entry, HardState, Ready, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.state_machine.members import Membership, formed_members
from twisted_kv.state_machine.rows import Batch, Row, SpaceKey
from twisted_kv.state_machine.runs import Run, decode_run
from twisted_kv.storage import directory, sqlite_file
from twisted_kv.storage.directory import ReplicaDirectory, open_directory
from twisted_kv.storage.schema import DATA
from twisted_kv.storage.settings import StorageSettings

WAL_CHECKPOINT_BYTES: Final = 48 * 1024
ATTEMPTS: Final = 3
"""Attempts of a write when the disk is full."""


class NoProgress(Exception):
    """The disk stayed full, or a condition was not reached in time."""


class UnexpectedStartError(Exception):
    """Opening a directory raised another error than StartRefused."""


class Workload(NamedTuple):
    """A workload.

    Attributes:
        processes: run one after the other; called with the recorder and the directory's path.
        machine: creates the member's state machine; None without one, or if it is not known which entries are
            committed.
        member_config: the member that can be started on the directory; None if there is none.
    """

    name: str
    processes: Sequence[Callable[[Recorder, str], None]]
    machine: Machine | None = None
    member_config: MemberConfig | None = None


class MarkedLog:
    """An ILogStore that adds markers for its writes and their outcomes."""

    def __init__(self, log: Any, recorder: Recorder) -> None:
        self._log = log
        self._recorder = recorder

    def __getattr__(self, name: str) -> Any:
        return getattr(self._log, name)

    def bind(self, identity: Mapping[str, str]) -> None:
        self._marked(["bind", dict(identity)], self._log.bind, identity)

    def save(self, ready: Ready) -> None:
        hard_state = None if ready.hard_state is None else (ready.hard_state.term, ready.hard_state.vote)
        effect = ["save", hard_state, ready.cut, [entry_summary(entry) for entry in ready.entries]]
        self._marked(effect, self._log.save, ready)

    def begin_epoch(
        self, identity: Mapping[str, str], hard_state: HardState, first: int, entries: Sequence[Entry] = ()
    ) -> None:
        saved = ["save", (hard_state.term, hard_state.vote), first, [entry_summary(entry) for entry in entries]]
        effect = ["epoch", dict(identity), saved]
        self._marked(effect, self._log.begin_epoch, identity, hard_state, first, entries)

    def trim(self, index: int, term: int, rows_max: int) -> bool:
        return bool(self._marked(["trim", index, term], self._log.trim, index, term, rows_max))

    def reset(self, index: int, term: int) -> None:
        self._marked(["reset", index, term], self._log.reset, index, term)

    def _marked(self, effect: list[Any], write: Callable[..., Any], *arguments: Any) -> Any:
        return marked(self._recorder, "log", effect, write, *arguments)


class MarkedData:
    """An IDataStore whose checkpoints add markers."""

    def __init__(self, data: Any, recorder: Recorder) -> None:
        self._data = data
        self._recorder = recorder

    def __getattr__(self, name: str) -> Any:
        return getattr(self._data, name)

    def checkpoint(self, fresh: bool = False, key_counts: Mapping[SpaceKey, int] = {}) -> MarkedCheckpoint:
        return MarkedCheckpoint(self._data.checkpoint(fresh, key_counts), fresh, self._recorder)


class MarkedCheckpoint:
    """An ICheckpoint that adds markers for its commit."""

    def __init__(self, checkpoint: Any, fresh: bool, recorder: Recorder) -> None:
        self._checkpoint = checkpoint
        self._fresh = fresh
        self._recorder = recorder
        self._steps: list[list[Any]] = []
        self.replaced = checkpoint.replaced

    def write(self, batches: Sequence[Batch], unchanged: bool = False) -> None:
        self._note(batches)
        self._checkpoint.write(batches, unchanged)

    def append(self, runs: Sequence[Run]) -> None:
        self._note([decode_run(run) for run in runs])
        self._checkpoint.append(runs)

    def _note(self, batches: Sequence[Batch]) -> None:
        changed = {(*batch[:3], name): value for batch in batches for name, value in batch.values.items()}
        values = [[key, None if value is None else value_checksum(value)] for key, value in changed.items()]
        self._steps.append(["write", values])

    def drop(self, shard: int, num: int) -> None:
        self._checkpoint.drop(shard, num)
        self._steps.append(["drop", shard, num])

    def commit(self, index: int, term: int) -> None:
        effect = ["commit", index, term, self._fresh, self._steps]
        marked(self._recorder, "data", effect, self._checkpoint.commit, index, term)

    def abort(self) -> None:
        self._checkpoint.abort()


def marked(recorder: Recorder, file: str, effect: list[Any], write: Callable[..., Any], *arguments: Any) -> Any:
    """Execute a write between markers."""
    recorder.mark("try", file, effect)
    try:
        answer = write(*arguments)
    except SaveRefused:
        recorder.mark("refused", file)
        raise
    except sqlite3.Error, OSError:
        recorder.mark("unknown", file)
        raise
    recorder.mark("done", file)
    return answer


class MarkedDirectory:
    """An open directory whose stores add markers. A marker also records what opening found.

    Args:
        path: opened with the production code.
        spilling: whether transactions larger than ten pages are written before they commit.
    """

    def __init__(self, recorder: Recorder, path: str, spilling: bool = False) -> None:
        sqlite_file._CHECKPOINT_BYTES = WAL_CHECKPOINT_BYTES  # type: ignore[misc]
        try:
            self.directory: ReplicaDirectory = open_directory(path, ballast_bytes=BALLAST_BYTES)
        except StartRefused:
            raise
        except Exception as error:
            raise UnexpectedStartError from error
        self.recorder = recorder
        self.log = MarkedLog(self.directory.log, recorder)
        self.data = MarkedData(self.directory.data, recorder)
        if spilling:
            for store in (self.directory.log, self.directory.data):
                store.file.connection.execute("PRAGMA cache_size = 10")
        restored: Restored = self.log.restore()
        log = Log.found(restored, self.log.identity().items())
        data = Data.found(self.data.position(), all_rows(self.directory))
        recorder.mark("opened", digest(log), digest(data))

    def release_ballast(self) -> None:
        self.directory.release_ballast()

    def reserve_ballast(self) -> bool:
        return self.directory.reserve_ballast()

    def close(self) -> None:
        self.directory.close()


class Stores(MarkedDirectory):
    """Short methods for the scripts below. When the disk is full, they free space and retry, like a replica.

    A failed save is repeated. A failed checkpoint is undone completely and written again with the same rows.
    """

    def vote(self, term: int, vote: int) -> None:
        self.retry_if_full(lambda: self.log.save(Ready(hard_state=HardState(term, vote))))

    def append(self, first: int, count: int, term: int, size: int = 100, **ready: Any) -> None:
        """Save ``count`` entries starting at index ``first``."""
        rows = tuple(
            Entry(index, term, (filler_bytes(f"{index}/{term}", size),)) for index in range(first, first + count)
        )
        self.retry_if_full(lambda: self.log.save(Ready(entries=rows, **ready)))

    def trim(self, index: int, term: int, rows_max: int = 500) -> None:
        self.retry_if_full(lambda: self._trim_all(index, term, rows_max))

    def _trim_all(self, index: int, term: int, rows_max: int) -> None:
        while not self.log.trim(index, term, rows_max):
            pass

    def reset(self, index: int, term: int) -> None:
        self.retry_if_full(lambda: self.log.reset(index, term))

    def bind(self, **values: str) -> None:
        self.retry_if_full(lambda: self.log.bind(values))

    def checkpoint(
        self,
        index: int,
        term: int,
        *slices: Iterable[Row],
        fresh: bool = False,
        drops: Sequence[tuple[int, int]] = (),
        unchanged: Iterable[Batch] = (),
    ) -> None:
        """Write one checkpoint, in one step for each slice; the store decides whether it also writes unchanged keys."""

        def write() -> None:
            checkpoint = self.data.checkpoint(fresh, {batch[:3]: len(batch.values) for batch in unchanged})
            for batch in unchanged:
                if batch[:3] in checkpoint.replaced:
                    checkpoint.write([batch], unchanged=True)
            for shard, num in drops:
                checkpoint.drop(shard, num)
            for some in slices:
                write_rows(checkpoint, some)
            checkpoint.commit(index, term)

        self.retry_if_full(write)

    def maintain(self) -> None:
        """Merge the runs of the data file."""

        def maintain() -> None:
            work = self.data.maintenance({(0, 1): 30})
            while work is not None and work.step():
                pass

        self.retry_if_full(maintain)

    def compact(self) -> None:
        """Write the rows again without the outdated ones, and shrink both files."""

        def compact() -> None:
            work = self.data.compaction([(0, 1)])
            while work.step():
                pass
            self.log.shrink()

        self.retry_if_full(compact)

    def retry_if_full(self, write: Callable[[], None]) -> None:
        """Execute a write; if the disk is full, free space and repeat it."""
        for _ in range(ATTEMPTS):
            try:
                write()
                return
            except SaveRefused:
                self.release_ballast()
                self.reserve_ballast()
        raise NoProgress


def filler_bytes(name: str, size: int) -> bytes:
    """Return ``size`` bytes that repeat a name."""
    return (name.encode() * (size // len(name) + 1))[:size]


def keys(first: int, count: int, suffix: str, size: int = 60, shard: int = 0, num: int = 1) -> list[Row]:
    """Return rows with keys; every third value is text."""
    rows = []
    for number in range(first, first + count):
        value = filler_bytes(f"{number}{suffix}", size)
        rows.append(Row(shard, num, "key", f"k{number:04}", value.decode() if number % 3 == 0 else value))
    return rows


def deletions(first: int, count: int) -> list[Row]:
    """Return rows that delete keys."""
    return [Row(0, 1, "key", f"k{number:04}", None) for number in range(first, first + count)]


# ── the scripts ─────────────────────────────────────────────────────────────────────────────────────


def votes(stores: Stores) -> None:
    for term in range(1, 21):
        stores.vote(term, 0)
        if term % 2:
            stores.vote(term, 1 + term % 3)


def appends(stores: Stores) -> None:
    stores.append(1, 1, 1, hard_state=HardState(1, 1))
    for number in range(12):
        stores.append(2 + 2 * number, 2, 1)
    stores.append(26, 150, 1, size=60)  # several statements in one transaction
    stores.append(176, 1, 2, hard_state=HardState(2, 0))


def cuts(stores: Stores) -> None:
    stores.append(1, 10, 1, hard_state=HardState(1, 1))
    for term in range(2, 12):
        stores.append(term, 8 if term % 2 else 3, term, cut=term, hard_state=HardState(term, 0))


def big_entries(stores: Stores) -> None:
    stores.append(1, 1, 1, hard_state=HardState(1, 1))
    for number, size in enumerate((20_000, 40_000, 3, 70_000, 4_096, 30_000)):
        stores.append(2 + number, 1, 1, size=size)
    stores.append(5, 2, 2, size=25_000, cut=5, hard_state=HardState(2, 3))


def trims(stores: Stores) -> None:
    stores.append(1, 30, 1, hard_state=HardState(1, 1))
    for index in (10, 20, 30):
        stores.checkpoint(index, 1, keys(index, 4, "a"))
        stores.trim(index - 5, 1, rows_max=3)
        stores.append(20 + index, 10, 1)
    stores.trim(30, 1)


def checkpoints(stores: Stores) -> None:
    stores.append(1, 12, 1, hard_state=HardState(1, 1))
    stores.checkpoint(1, 1, keys(0, 20, "a"))
    stores.checkpoint(3, 1, keys(5, 5, "b"), deletions(0, 3))
    stores.checkpoint(4, 1, deletions(10, 10))
    stores.checkpoint(6, 1, keys(0, 3, "c", size=9_000))
    stores.checkpoint(8, 1, keys(100, 10, "d", shard=1, num=2), keys(0, 1, "e"))
    stores.checkpoint(9, 1, drops=[(1, 2)])
    stores.checkpoint(12, 1)


def slices(stores: Stores) -> None:
    """Checkpoints in several steps, which spill before they commit; the log is saved in between."""
    stores.append(1, 5, 1, hard_state=HardState(1, 1))
    for number in range(3):
        meanwhile = iter(range(6 + 6 * number, 12 + 6 * number))

        def write(number: int = number, meanwhile: Iterator[int] = meanwhile) -> None:
            checkpoint = stores.data.checkpoint()
            if number == 2:
                checkpoint.drop(0, 1)
            for place in range(6):
                write_rows(checkpoint, keys(30 * place, 30, f"s{number}", size=400))
                for index in islice(meanwhile, 1):  # a repeated checkpoint does not save entries twice
                    stores.append(index, 1, 1)
            checkpoint.commit(5 + number, 1)

        stores.retry_if_full(write)


def aborted(stores: Stores) -> None:
    """The aborted transactions leave frames behind the end of the write-ahead log; a shorter transaction follows."""
    stores.append(1, 9, 1, hard_state=HardState(1, 1))
    stores.checkpoint(1, 1, keys(0, 40, "a", size=300))
    for number in range(4):

        def write_and_abort(number: int = number) -> None:
            checkpoint = stores.data.checkpoint(fresh=number == 3)
            write_rows(checkpoint, keys(0, 150, "never", size=500))
            checkpoint.abort()

        stores.retry_if_full(write_and_abort)
        stores.checkpoint(2 + number, 1, keys(number, 2, f"b{number}"))
        stores.append(10 + number, 1, 1)


def installs(stores: Stores) -> None:
    """A snapshot replaces everything: first the data, then the log; then normal work continues."""
    stores.append(1, 6, 1, hard_state=HardState(1, 1))
    stores.checkpoint(4, 1, keys(0, 10, "a"))
    for term, index in ((2, 20), (3, 40), (5, 60)):
        stores.vote(term, 0)
        stores.checkpoint(index, term, keys(term, 12, f"i{term}"), keys(50, 12, "j"), fresh=True)
        stores.reset(index, term)
        stores.append(index + 1, 3, term)
        stores.append(index + 2, 1, term + 1, cut=index + 2, hard_state=HardState(term + 1, 2))
        stores.checkpoint(index + 1, term, keys(0, 2, "k"))
        stores.trim(index + 1, term)


def merges(stores: Stores) -> None:
    """Runs are merged in several transactions, with deleted, replaced and large values."""
    stores.directory.data.file.settings = StorageSettings(merged_rows=10, merged_bytes=8_000)
    stores.append(1, 9, 1, hard_state=HardState(1, 1))
    for number in range(1, 10):
        stores.checkpoint(number, 1, keys(5 * number, 30, f"m{number}", size=300), deletions(3 * number, 2))
        stores.maintain()


def rewrites(stores: Stores) -> None:
    """Unchanged keys are written again, one of which changes meanwhile, and older runs are deleted."""
    stores.append(1, 9, 1, hard_state=HardState(1, 1))
    stored: dict[str, Any] = {}
    for number in range(1, 10):
        changed = keys(5 * number % 20, 20, f"r{number}", size=300)
        names = {row.name for row in changed[1:]}
        unchanged = Batch(0, 1, "key", {name: stored[name] for name in sorted(stored.keys() - names)})
        stores.checkpoint(number, 1, changed, unchanged=[unchanged])
        stored |= {row.name: row.value for row in changed}


def before_shrinking(recorder: Recorder, path: str) -> None:
    """Write a data file as the releases did whose files could not shrink."""
    directory.DATA = DATA._replace(shrinks_in_slices=False)  # type: ignore[attr-defined, misc]
    directory.enable_shrinking = lambda path, sync: None  # type: ignore[attr-defined]
    stores = Stores(recorder, path)
    stores.append(1, 20, 1, size=4_000, hard_state=HardState(1, 1))
    stores.checkpoint(1, 1, *[keys(first, 10, "a", size=4_000) for first in range(0, 40, 10)])


def shrinks(stores: Stores) -> None:
    """The start has replaced the data file. It then shrinks in several transactions, and the log in one."""
    for store in (stores.directory.log, stores.directory.data):
        store.file.settings = StorageSettings(shrunk_bytes=64 * 1024)
    stores.checkpoint(19, 1, deletions(0, 32))
    stores.trim(19, 1)
    stores.compact()
    stores.append(21, 1, 1)
    stores.checkpoint(21, 1, keys(0, 2, "b"))


def ballast(stores: Stores) -> None:
    stores.append(1, 40, 1, size=1_000, hard_state=HardState(1, 1))
    stores.checkpoint(40, 1, keys(0, 10, "a"))
    for number in range(3):
        stores.release_ballast()
        stores.trim(10 + 10 * number, 1, rows_max=4)
        stores.reserve_ballast()
        stores.append(41 + number, 1, 1)


def creation(stores: Stores) -> None:
    stores.vote(1, 1)


def formation(stores: Stores) -> None:
    values = {"kind": "group", "gid": "7", "node": "1", "consensus": "raft", "incarnation": "0123456789abcdef" * 2}
    stores.bind(**values)
    stores.vote(1, 2)
    stores.bind(**Membership(formed_members({1: "a", 2: "b", 3: "c"}, {}, "group")).facts)
    stores.append(1, 2, 1)


def first_process(stores: Stores) -> None:
    stores.append(1, 10, 1, hard_state=HardState(1, 1))
    stores.checkpoint(5, 1, keys(0, 20, "a"))


def second_process(stores: Stores) -> None:
    stores.append(11, 5, 2, hard_state=HardState(2, 2))
    stores.checkpoint(15, 2, keys(0, 5, "b"), deletions(7, 3))
    stores.trim(5, 1)


def third_process(stores: Stores) -> None:
    stores.checkpoint(30, 2, keys(0, 9, "c"), fresh=True)


def fourth_process(stores: Stores) -> None:
    stores.append(31, 2, 3, hard_state=HardState(3, 3))


Script = Callable[[Stores], None]


def script_process(script: Script, spilling: bool = False, close: bool = True) -> Callable[[Recorder, str], None]:
    """Return a process that opens the stores, runs a script, and closes them or not."""

    def process(recorder: Recorder, path: str) -> None:
        stores = Stores(recorder, path, spilling)
        try:
            script(stores)
        except BaseException:
            stores.close()  # like a member that stops by itself
            raise
        if close:
            stores.close()

    return process


SCRIPTS: Final[Sequence[Script]] = (first_process, second_process, third_process, fourth_process)

WORKLOADS: Final = (
    Workload("votes", [script_process(votes)]),
    Workload("appends", [script_process(appends)]),
    Workload("cuts", [script_process(cuts)]),
    Workload("big-entries", [script_process(big_entries)]),
    Workload("trims", [script_process(trims)]),
    Workload("checkpoints", [script_process(checkpoints)]),
    Workload("slices", [script_process(slices, spilling=True)]),
    Workload("aborted", [script_process(aborted, spilling=True)]),
    Workload("installs", [script_process(installs)]),
    Workload("merges", [script_process(merges)]),
    Workload("rewrites", [script_process(rewrites)]),
    Workload("shrinks", [before_shrinking, script_process(shrinks)]),
    Workload("ballast", [script_process(ballast)]),
    Workload("creation", [script_process(creation)]),
    Workload("formation", [script_process(formation)]),
    Workload("restarts", [script_process(script) for script in SCRIPTS]),
    Workload("kills", [script_process(script, close=False) for script in SCRIPTS]),
)
