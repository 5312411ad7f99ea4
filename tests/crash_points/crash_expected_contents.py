"""Computes from the markers of a program what its files may contain: what was acknowledged, in flight, or unknown.

Log file and data file are modelled as values. Each has a set of possible values: one if no write is in flight, two
during a write (before and after it), and two after a write with an unknown outcome. Opening a directory may repair a
disagreement between the files, so the expected values are those after the repair. All comparisons are exact.

The model also counts the answered commands, and records what a follower has acknowledged to its leader. These do not
depend on the markers of the files, so an answer that is sent before its save is detected.
"""

import zlib
from collections.abc import Iterable
from itertools import product
from typing import Any, NamedTuple

from twisted_kv.common.codec import Codec
from twisted_kv.consensus.types import Entry, Restored
from twisted_kv.state_machine.rows import Row

_ENTRIES: Codec[Entry] = Codec(Entry)

EntrySummary = tuple[int, int, int]
"""Index, term, and checksum of the whole entry."""

Key = tuple[int, int, str, str]


def entry_summary(entry: Entry) -> EntrySummary:
    """Return the values of an entry that are compared."""
    return entry.index, entry.term, zlib.crc32(_ENTRIES.encode(entry))


def value_checksum(value: Any) -> int:
    """Return the checksum of a row's value."""
    kind, body = (b"s", value.encode()) if isinstance(value, str) else (b"b", value)
    return zlib.crc32(kind + body)


class Log(NamedTuple):
    """The contents of a log file."""

    term: int = 0
    vote: int = 0
    boundary: tuple[int, int] = (0, 0)
    entries: tuple[EntrySummary, ...] = ()
    identity: tuple[tuple[str, str], ...] = ()

    def after(self, effect: list[Any]) -> Log:
        """Return the contents after a write."""
        match effect:
            case ["save", hard_state, cut, entries]:
                term, vote = hard_state or (self.term, self.vote)
                kept = {entry[0]: entry for entry in self.entries if cut is None or entry[0] < cut}
                kept |= {entry[0]: tuple(entry) for entry in entries}
                above = tuple(kept[index] for index in sorted(kept) if index > self.boundary[0])
                return self._replace(term=term, vote=vote, entries=above)
            case ["trim", index, term]:
                if index <= self.boundary[0]:
                    return self
                return self._replace(boundary=(index, term), entries=tuple(e for e in self.entries if e[0] > index))
            case ["reset", index, term]:
                return self._replace(boundary=(index, term), entries=())
            case ["bind", values]:
                return self._replace(identity=tuple(sorted((dict(self.identity) | values).items())))
            case ["epoch", values, saved]:
                return self.after(["bind", values]).after(saved)
        raise AssertionError(effect)

    def repaired(self, data: Data) -> Log:
        """Return the contents after it was opened together with these data (storage/directory.py)."""
        position = (data.at, data.term)
        if position == self.boundary or any(entry[:2] == position for entry in self.entries):
            return self
        return self.after(["reset", *position])

    @staticmethod
    def found(restored: Restored, identity: Iterable[tuple[str, str]]) -> Log:
        """Return the contents of an opened log."""
        return Log(
            restored.hard_state.term,
            restored.hard_state.vote,
            (restored.boundary.index, restored.boundary.term),
            tuple(map(entry_summary, restored.entries)),
            tuple(sorted(identity)),
        )


class Data(NamedTuple):
    """The contents of a data file: position and rows, in the order of their keys."""

    at: int = 0
    term: int = 0
    rows: tuple[tuple[Key, int], ...] = ()

    def after(self, effect: list[Any]) -> Data:
        """Return the contents after a checkpoint."""
        _, index, term, fresh, steps = effect
        rows = {} if fresh else dict(self.rows)
        for kind, *values in steps:
            if kind == "drop":
                rows = {key: value for key, value in rows.items() if key[:2] != tuple(values)}
            else:
                for key, value in values[0]:
                    if value is None:
                        rows.pop(tuple(key), None)
                    else:
                        rows[tuple(key)] = value
        return Data(index, term, tuple(sorted(rows.items())))

    @staticmethod
    def found(position: tuple[int, int], rows: Iterable[Row]) -> Data:
        """Return the contents of an opened data file."""
        values = {(row.shard, row.num, row.space, row.name): value_checksum(row.value) for row in rows}
        return Data(*position, tuple(sorted(values.items())))


class Expected(NamedTuple):
    """What may be found at a crash point.

    Attributes:
        pairs: possible (log, data) after opening the directory.
        answered, submitted: number of answered commands, and of all commands, in order.
        vote: (term, candidate) of the last vote that was sent.
        acked: entries that were acknowledged to a leader.
    """

    pairs: frozenset[tuple[Log, Data]]
    answered: int
    submitted: int
    vote: tuple[int, int]
    acked: tuple[EntrySummary, ...]


class Model:
    """Follows the markers of all processes of a workload."""

    def __init__(self) -> None:
        self._logs: set[Log] = {Log()}
        self._data: set[Data] = {Data()}
        self._in_flight: dict[str, list[Any]] = {}
        self._answered = 0
        self._submitted = 0
        self._vote = (0, 0)
        self._acked: dict[int, EntrySummary] = {}
        self._expected: Expected | None = None
        self.commands: list[bytes] = []

    def apply(self, values: list[Any]) -> None:
        """Process the next marker."""
        self._expected = None
        getattr(self, f"_on_{values[0]}")(*values[1:])

    def expected(self) -> Expected:
        """Return what may be found now."""
        if self._expected is None:
            logs, data = self._possible("log", self._logs), self._possible("data", self._data)
            pairs = frozenset((log.repaired(data_value), data_value) for log, data_value in product(logs, data))
            acked = tuple(self._acked[index] for index in sorted(self._acked))
            self._expected = Expected(pairs, self._answered, self._submitted, self._vote, acked)
        return self._expected

    def _possible(self, file: str, values: set[Any]) -> set[Any]:
        effect = self._in_flight.get(file)
        return values if effect is None else values | {value.after(effect) for value in values}

    # ── markers of the files ───────────────────────────────────────────────────────────────────────

    def _on_try(self, file: str, effect: list[Any]) -> None:
        assert file not in self._in_flight, "one write of a file at a time"
        self._in_flight[file] = effect

    def _on_done(self, file: str) -> None:
        effect = self._in_flight.pop(file)
        values = self._logs if file == "log" else self._data
        self._set_values(file, {value.after(effect) for value in values})

    def _on_refused(self, file: str) -> None:
        """The write was certainly not executed, and will not be."""
        self._in_flight.pop(file, None)

    def _on_unknown(self, file: str) -> None:
        values = self._logs if file == "log" else self._data
        self._set_values(file, self._possible(file, values))
        self._in_flight.pop(file, None)

    def _set_values(self, file: str, values: set[Any]) -> None:
        if file == "log":
            self._logs = values
        else:
            self._data = values

    def _on_opened(self, log_digest: int, data_digest: int) -> None:
        """A process has opened the directory; what it found decides the writes that were in flight."""
        for file in list(self._in_flight):
            self._on_unknown(file)
        repaired_pairs = {(log.repaired(data), data) for log, data in product(self._logs, self._data)}
        matching = {pair for pair in repaired_pairs if (digest(pair[0]), digest(pair[1])) == (log_digest, data_digest)}
        self._logs = {log for log, _ in matching or repaired_pairs}
        self._data = {data for _, data in matching or repaired_pairs}

    # ── markers of requests ────────────────────────────────────────────────────────────────────────

    def _on_submitted(self, command: bytes) -> None:
        self.commands.append(command)
        self._submitted += 1

    def _on_withdrawn(self, count: int) -> None:
        """The last commands never entered the log."""
        del self.commands[-count:]
        self._submitted -= count

    def _on_answered(self, count: int) -> None:
        self._answered = count

    def _on_voted(self, term: int, candidate: int) -> None:
        self._vote = max(self._vote, (term, candidate))

    def _on_acked(self, entries: list[list[int]]) -> None:
        self._acked |= {entry[0]: (entry[0], entry[1], entry[2]) for entry in entries}

    def _on_overwritten(self, index: int) -> None:
        """A later leader truncates the log from this index on."""
        self._acked = {at: entry for at, entry in self._acked.items() if at < index}

    def _on_ended(self, how: str) -> None:
        """A process has ended. Its writes in flight remain undecided until the next process opens the directory."""


def digest(value: Log | Data) -> int:
    """Return a checksum that can be stored in a marker."""
    return zlib.crc32(repr(value).encode())
