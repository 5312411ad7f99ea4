"""Client sessions, which ensure that each write is executed once, even with retries and many calls in flight.

A write carries a session number, a sequence number and a *floor*, which is the lowest sequence number whose result the
client still needs. The write's result is stored, and returned to every retry, until the floor rises above its sequence
number. A write in an unknown session or below the floor is refused and never executed. Each shard has its own sessions,
which move with it. The controllers have sessions too.

The stored rows are ``counter``, one row for each session with its small results, and one row for each large result.

When a shard has too many sessions, it evicts the least recently used session of the caller who has the most, so no
client can push out another caller's sessions. Recency is measured by a stored counter that advances in log order, so
every replica evicts the same session. The index for this choice is built at the first eviction, because most shards
never need it.

Source: Ongaro, "Consensus: Bridging Theory and Practice", §6.3.
"""

import zlib
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import heapify, heappop, heappush
from typing import Final, NamedTuple

from zlib_ng.zlib_ng import crc32

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import SESSION_RESULT_BYTES_MAX, SESSION_RESULTS_MAX, SESSIONS_PER_SHARD_MAX
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Expired, Operation, Outcome
from twisted_kv.state_machine.object_sizes import memory_size, shrink
from twisted_kv.state_machine.operations import VERBS
from twisted_kv.state_machine.rows import EncodedRows, Rows, Value
from twisted_kv.state_machine.session_rows import COUNTERS, HEADS, RESULTS, Head, Result
from twisted_kv.state_machine.settings import MACHINE_SETTINGS

COUNTER_ROW: Final = "counter"
NONCE_BYTES: Final = 16

NUMBERS_SKIPPED: Final = 1 << 32
"""How far numbers jump after a recovery: more than a lost server can have issued."""

_TOTAL_BYTES_FACTOR: Final = 4
"""All sessions of a shard together may store this multiple of one session's limit.

Beyond that, the user with the largest results loses a session.
"""
_VERB_HASHES: Final = {verb: crc32(verb.encode()) for verb in VERBS}


class Sessions:
    """The sessions of one shard copy, or of the controllers.

    Args:
        sessions_max: the maximum number of sessions. Beyond it, one is evicted.
        results_max: the maximum number of stored results per session.
        result_bytes_max: the maximum total size of one session's stored results. All sessions together may store four
            times as much. Beyond that, sessions are evicted, because a client that has disappeared never releases its
            results.
        inline_bytes: larger results are stored in separate rows. This keeps each row below the size limit of a command,
            and a large result is not written again when its session changes.

    Attributes:
        result_count, result_memory: the number of stored results, and the memory of their values.
    """

    def __init__(
        self,
        sessions_max: int = SESSIONS_PER_SHARD_MAX,
        results_max: int = SESSION_RESULTS_MAX,
        result_bytes_max: int = SESSION_RESULT_BYTES_MAX,
        inline_bytes: int = MACHINE_SETTINGS.replicated.inline_bytes,
    ) -> None:
        assert sessions_max >= 1 and results_max >= 1 and result_bytes_max >= 1
        self._sessions_max = sessions_max
        self._results_max = results_max
        self._result_bytes_max = result_bytes_max
        self._inline_bytes = inline_bytes
        self._opened = 0
        self._uses = 0
        # Nonce prefix → a lower bound on the last use of the sessions with that prefix. It only avoids searches.
        self._first_uses: dict[bytes, int] = {}
        self._result_bytes = self.result_count = self.result_memory = 0
        self._sessions: dict[int, _Session] = {}
        self._numbers: dict[bytes, int] = {}
        self._dirty: set[int] = set()
        self._dirty_results: set[tuple[int, int]] = set()
        self._listener: Callable[[str], None] | None = None
        self._evictor: SessionEvictor | None = None

    def __len__(self) -> int:
        return len(self._sessions)

    @property
    def uses(self) -> int:
        """A counter that increases whenever any session is used. A session's last use is a value of this counter."""
        return self._uses

    def unused_since(self, uses: int, nonce_start: bytes = b"") -> list[tuple[int, int, int]]:
        """Return the sessions that have not been used since the use counter was at ``uses``.

        Only sessions whose nonce begins with ``nonce_start`` are considered. Each is returned as (session number, last
        use, number of stored results).
        """
        if uses < self._first_uses.get(nonce_start, 0):
            return []
        sessions = {number: each for number, each in self._sessions.items() if each.nonce.startswith(nonce_start)}
        self._first_uses[nonce_start] = min([session.used for session in sessions.values()], default=self._uses + 1)
        return [(number, each.used, len(each.results)) for number, each in sessions.items() if each.used <= uses]

    def close_unused(self, number: int, used: int) -> bool:
        """Delete a session unless it was used again after ``used``. Return whether it was deleted."""
        session = self._sessions.get(number)
        return session is not None and session.used == used and self.close(number)

    def open(self, nonce: bytes, caller: str = "") -> int:
        """Return the number of the session with this nonce, opening the session if necessary.

        Args:
            caller: the user who opens it (state_machine/users); stored after the nonce.
        """
        nonce += caller.encode()
        number = self._numbers.get(nonce)
        if number is None:
            number = self._opened = self._opened + 1
            self._numbers[nonce] = number
            self._sessions[number] = _Session(nonce)
        self._record_use(number, self._sessions[number])
        while len(self._sessions) > self._sessions_max:
            self._evict(self._get_evictor().pick_by_count())
        return number

    def skip_numbers(self, times: int = 1) -> None:
        """Skip ahead in the session numbers after a recovery, past any that the lost servers may have issued."""
        self.raise_number(self._opened + times * NUMBERS_SKIPPED)

    def raise_number(self, number: int) -> None:
        """Ensure that all new sessions get numbers above ``number``."""
        if self._opened < number:
            self._opened = number
            self._mark(number)

    def close(self, number: int) -> bool:
        """Delete a session. Returns whether it existed."""
        session = self._sessions.get(number)
        if session is not None:
            self._delete(number, session)
        return session is not None

    def belongs_to(self, number: int, caller: str) -> bool:
        """Return whether a session belongs to this caller or does not exist."""
        session = self._sessions.get(number)
        return session is None or session.owner == caller.encode()

    def recall(self, number: int, sequence: int, floor: int, digest: int) -> Done | ErrorOutcome | Expired | None:
        """Return the stored outcome of a write, or None if the write is new and must be executed now.

        Counts as a use of the session, and moves its floor.

        Args:
            number: the session, as returned by ``open``.
            sequence: number of the write in the session.
            floor: the lowest sequence whose result the client still needs; lower results are deleted.
            digest: a hash of the request, at most 64 bits. The same sequence with another digest is an error.

        Returns:
            None: execute the write, then call ``record``. Expired: whether it was executed is unknown. ErrorOutcome
            "Overloaded": it was not executed. This refusal is not stored, so a later copy of the same write in the log
            may still be executed.
        """
        session = self._sessions.get(number)
        if session is None:
            return Expired()
        self._use_for_write(number, session, floor)
        if sequence < session.floor:
            return Expired()
        results = session.results
        if sequence in results:
            first, outcome = _decoded(results[sequence])
            if first != digest:
                return ErrorOutcome("BadRequest", f"sequence {sequence} of session {number} was another request")
            return outcome
        # The lowest sequence is always accepted. Otherwise the floor could never advance.
        if self._is_full(session) and sequence > session.floor:
            return ErrorOutcome("Overloaded", f"session {number} has {len(results)} answers waiting")
        return None

    def accept_put(self, operation: Operation, caller: str) -> bool:
        """Return whether a put is certainly new, and can be accepted in a session that belongs to this caller.

        This is a faster alternative to ``recall`` that needs no digest. If it returns True, execute the put and call
        ``record_put``. If it returns False, nothing was changed, and ``recall`` must be used instead.
        """
        number, sequence, floor = operation.session, operation.sequence, operation.floor
        session = self._sessions.get(number)
        if session is None or session.owner != caller.encode() or self._is_full(session):
            return False
        if sequence < floor or sequence < session.floor or sequence in session.results:
            return False
        self._use_for_write(number, session, floor)
        return True

    def record_put(self, operation: Operation) -> None:
        """Store the outcome of a put for which ``accept_put`` has just returned True."""
        number = operation.session
        if self._listener is not None:
            self._mark(number)
        self._store_result(number, self._sessions[number], operation.sequence, operation, 0)

    def has_room_for(self, number: int, result_bytes: int) -> bool:
        """Return whether the session can store a result of this size; to be checked before a write is executed."""
        session = self._sessions.get(number)
        return session is not None and session.result_bytes + result_bytes <= self._result_bytes_max

    def record(self, number: int, sequence: int, digest: int, outcome: Outcome) -> None:
        """Store the outcome of a write for which ``recall`` has just returned None.

        The outcome must not be WrongGroup. A stored WrongGroup would move with the shard, and the new group would
        return it to the retry instead of executing the write.
        """
        assert type(outcome) is Done or type(outcome) is ErrorOutcome, outcome
        session = self._sessions[number]
        assert sequence >= session.floor and sequence not in session.results
        self._mark(number)
        self._store_result(number, session, sequence, (digest, outcome), _size(outcome))

    def record_if_awaited(self, number: int, sequence: int, digest: int, outcome: Done | ErrorOutcome) -> None:
        """Store the outcome of a write that began in an earlier log entry, if the client still needs it.

        Nothing is stored if the session no longer exists, or if its floor has passed this sequence number.
        """
        session = self._sessions.get(number)
        if session is not None and sequence >= session.floor and sequence not in session.results:
            self.record(number, sequence, digest, outcome)

    def awaits(self, number: int, sequence: int, caller: str) -> bool:
        """Return whether this caller's session exists, and still needs a result for a write. This is not a use."""
        session = self._sessions.get(number)
        if session is None or session.owner != caller.encode():
            return False
        return sequence >= session.floor and sequence not in session.results

    def stored_outcome(self, number: int, sequence: int, caller: str) -> Done | ErrorOutcome | None:
        """Return the stored outcome of a write of this caller, or None. This does not count as a use."""
        session = self._sessions.get(number)
        if session is None or session.owner != caller.encode() or sequence not in session.results:
            return None
        return _decoded(session.results[sequence])[1]

    def _store_result(
        self, number: int, session: _Session, sequence: int, result: Result | Operation, size: int
    ) -> None:
        session.results[sequence] = result
        self.result_count += 1
        if size:
            self._add_bytes(session, _decoded(result)[1], 1)
        if size > self._inline_bytes:
            self._mark_result(number, sequence)
        while self._result_bytes > self._result_bytes_max * _TOTAL_BYTES_FACTOR and len(self._sessions) > 1:
            self._evict(self._get_evictor().pick_by_weight(number))

    def take_changes(self, older: Mapping[str, Value | None] = {}) -> Rows:
        """Return the rows that changed since the last call, merged over ``older``. A deleted row has the value None."""
        rows: dict[str, Value | Result | None] = dict(older)
        names = [_session_name(number) for number in sorted(self._dirty)]
        names += [_result_name(*result) for result in sorted(self._dirty_results)]
        if self._dirty:
            names.append(COUNTER_ROW)
        self._dirty = set()
        self._dirty_results = set()
        return EncodedRows(rows | {name: self._row(name) for name in names}, _encode)

    def rows(self) -> Iterator[tuple[str, bytes]]:
        """Yield all rows in ascending order of name."""
        for name in sorted(self.names()):
            row = self.row(name)
            assert row is not None
            yield name, row

    def load(self, name: str, value: Value) -> None:
        """Restore a stored row. Rows must be restored in ascending order of name, into an empty object.

        Raises:
            Malformed: the row is damaged, or is a result of a session that does not exist.
        """
        assert isinstance(value, bytes), name
        if name == COUNTER_ROW:
            self._opened, self._uses = COUNTERS.decode(value)
            return
        number, _, sequence = name.partition(".")
        if sequence:
            owner = self._sessions.get(int(number))
            if owner is None:
                raise Malformed(f"a result of session {int(number)}, which does not exist")
            self._add_result(owner, int(sequence), RESULTS.decode(value))
            return
        head, self._first_uses = HEADS.decode(value), {}
        session = self._sessions[int(number)] = _Session(head.nonce, head.floor, head.used)
        self._numbers[head.nonce] = int(number)
        for sequence_number, result in head.results:
            self._add_result(session, sequence_number, result)

    def set_listener(self, listener: Callable[[str], None] | None) -> None:
        """Call ``listener`` with the name of each row that changes from now on."""
        self._listener = listener

    def names(self) -> Iterator[str]:
        """Yield the names of all rows, in any order."""
        for number, session in self._sessions.items():
            yield _session_name(number)
            yield from [
                _result_name(number, sequence)
                for sequence, result in session.results.items()
                if _size(_decoded(result)[1]) > self._inline_bytes
            ]
        if self._opened:
            yield COUNTER_ROW

    def row(self, name: str) -> bytes | None:
        """Return the current value of a row, or None if there is no such row."""
        row = self._row(name)
        return None if row is None else _encode(row)

    def _row(self, name: str) -> bytes | Result | None:
        if name == COUNTER_ROW:
            return COUNTERS.encode((self._opened, self._uses)) if self._opened else None
        number, _, sequence = name.partition(".")
        session = self._sessions.get(int(number))
        if session is None or not sequence:
            return None if session is None else session.head(self._inline_bytes)
        stored = session.results.get(int(sequence))
        result = None if stored is None else _decoded(stored)
        return None if result is None or _size(result[1]) <= self._inline_bytes else result

    def digest(self) -> int:
        """Return a 32-bit hash of all rows."""
        digest = 0
        for name, value in self.rows():
            digest = zlib.crc32(value, zlib.crc32(name.encode(), digest))
        return digest

    def _record_use(self, number: int, session: _Session) -> None:
        self._uses = session.used = self._uses + 1
        self._mark(number)
        if self._evictor is not None:
            self._evictor.record_use(number, session.owner, session.used)

    def _is_full(self, session: _Session) -> bool:
        return len(session.results) >= self._results_max or session.result_bytes >= self._result_bytes_max

    def _use_for_write(self, number: int, session: _Session, floor: int) -> None:
        self._record_use(number, session)
        if floor > session.floor:
            self._raise_floor(number, session, floor)

    def _raise_floor(self, number: int, session: _Session, floor: int) -> None:
        """Raise a session's floor, and delete the results below it.

        A faster path is used if none of the session's results has a size to subtract or a separate row to delete.
        """
        results, light = session.results, session.result_bytes == 0 <= self._inline_bytes
        passed = range(session.floor, floor) if floor - session.floor < len(results) else [*results]
        session.floor = floor
        for sequence in passed:
            if sequence < floor and sequence in results:
                if light:
                    del results[sequence]
                    self.result_count -= 1
                else:
                    self._delete_result(number, session, sequence)

    def _get_evictor(self) -> SessionEvictor:
        """Return the object that selects sessions for eviction; created at the first eviction."""
        if self._evictor is None:
            self._evictor = SessionEvictor(
                SessionInfo(number, session.owner, session.used, session.result_bytes)
                for number, session in self._sessions.items()
            )
        return self._evictor

    def _evict(self, number: int) -> None:
        self._delete(number, self._sessions[number])

    def _delete(self, number: int, session: _Session) -> None:
        for sequence in [*session.results]:
            self._delete_result(number, session, sequence)
        if self._evictor is not None:
            self._evictor.remove(number, session.owner)
        del self._sessions[number]
        del self._numbers[session.nonce]
        shrink(self._sessions)
        shrink(self._numbers)
        self._mark(number)

    def _add_result(self, session: _Session, sequence: int, result: Result) -> None:
        session.results[sequence] = result
        self.result_count += 1
        self._add_bytes(session, result[1], 1)

    def _delete_result(self, number: int, session: _Session, sequence: int) -> None:
        _, outcome = _decoded(session.results.pop(sequence))
        self.result_count -= 1
        self._add_bytes(session, outcome, -1)
        if _size(outcome) > self._inline_bytes:
            self._mark_result(number, sequence)

    def _add_bytes(self, session: _Session, outcome: Done | ErrorOutcome, sign: int) -> None:
        size = sign * _size(outcome)
        if size:
            self.result_memory += sign * memory_size(outcome.value if isinstance(outcome, Done) else outcome.text)
        session.result_bytes += size
        self._result_bytes += size
        if self._evictor is not None and size:
            self._evictor.add_weight(session.owner, size)

    def _mark(self, number: int) -> None:
        self._dirty.add(number)
        if self._listener is not None:
            self._listener(_session_name(number))
            self._listener(COUNTER_ROW)

    def _mark_result(self, number: int, sequence: int) -> None:
        self._dirty_results.add((number, sequence))
        if self._listener is not None:
            self._listener(_result_name(number, sequence))


_DONE: Final = Done()


def _decoded(stored: Result | Operation) -> Result:
    """Return a stored result as (digest, outcome).

    A plain put is stored as its Operation, and its digest is computed only here, because it is rarely needed.
    """
    return (request_digest(stored), _DONE) if isinstance(stored, Operation) else stored


def _encode(row: bytes | Result) -> bytes:
    return row if isinstance(row, bytes) else RESULTS.encode(row)


def _size(outcome: Done | ErrorOutcome) -> int:
    """Return the size in bytes of an outcome's value or error text, or 0 if the value is neither text nor bytes."""
    value = outcome.value if isinstance(outcome, Done) else outcome.text
    if isinstance(value, str):
        return len(value) if value.isascii() else len(value.encode())
    return len(value) if isinstance(value, bytes) else 0


class _Session:
    __slots__ = ("floor", "nonce", "owner", "result_bytes", "results", "used")

    def __init__(self, nonce: bytes, floor: int = 0, used: int = 0) -> None:
        self.nonce = nonce
        self.owner = nonce[NONCE_BYTES:]
        self.floor = floor
        self.used = used
        self.results: dict[int, Result | Operation] = {}
        self.result_bytes = 0

    def head(self, inline_bytes: int) -> bytes:
        """Encode the session as the value of its row.

        As a side effect, puts that are stored as operations are replaced with their digests, which frees their values.
        """
        results = [(sequence, _decoded(stored)) for sequence, stored in sorted(self.results.items())]
        self.results = dict(results)
        inline = tuple([(sequence, result) for sequence, result in results if _size(result[1]) <= inline_bytes])
        return HEADS.encode(Head(self.nonce, self.floor, self.used, inline))


def _session_name(number: int) -> str:
    return str(number).zfill(16)


def _result_name(number: int, sequence: int) -> str:
    return f"{number:016d}.{sequence:016d}"


def describe_row(name: str, value: Value) -> dict[str, object]:
    """Describe a row for ``twisted-kv inspect``: the sequences of stored results and their sizes, not the results.

    Raises:
        Malformed: this is not a row of sessions.
    """
    if not isinstance(value, bytes):
        raise Malformed(f"the value of a session row is {type(value).__name__}, not bytes")
    if name == COUNTER_ROW:
        opened, uses = COUNTERS.decode(value)
        return {"opened": opened, "uses": uses}
    number, _, sequence = name.partition(".")
    if sequence:
        return {"session": int(number), "answers": {int(sequence): _size(RESULTS.decode(value)[1])}}
    head = HEADS.decode(value)
    answers = {sequence: _size(outcome) for sequence, (_, outcome) in head.results}
    return {"session": int(number), "floor": head.floor, "last_use": head.used, "answers": answers}


def request_digest(operation: Operation) -> int:
    """Return a 32-bit hash of verb, key and value.

    It distinguishes a retry from another request under the same sequence number.
    """
    value = operation.value
    # The verb's hash separates ("ab", "c") from ("a", "bc"), and the constant separates text from bytes.
    before = crc32(operation.key.encode()) ^ _VERB_HASHES[operation.verb]
    if isinstance(value, str):
        return crc32(value.encode(), before)
    return before if value is None else crc32(value, before ^ 0x5BD1E995)


class SessionInfo(NamedTuple):
    """What eviction needs to know about a session.

    Attributes:
        number: number of the session.
        owner: the caller who opened it.
        used: time of the last use in log order; different for each session.
        weight: size of its stored results in bytes.
    """

    number: int
    owner: bytes
    used: int
    weight: int


class SessionEvictor:
    """Selects sessions for eviction, based on the number and size of each caller's sessions.

    Args:
        sessions: all sessions of the shard.
    """

    def __init__(self, sessions: Iterable[SessionInfo]) -> None:
        self._owners: dict[bytes, _Owner] = {}
        for info in sorted(sessions, key=lambda info: info.used):
            self._owner(info.owner).add(info)
        self._by_count = _Ranking(self._owners, "count")
        self._by_weight = _Ranking(self._owners, "weight")

    def record_use(self, number: int, owner: bytes, used: int) -> None:
        """Record that a session was used or opened."""
        known = self._owners.get(owner)
        if known is not None and number in known.sessions:
            known.record_use(number, used)
            return
        self._owner(owner).add(SessionInfo(number, owner, used, 0))
        self._by_count.update(owner)
        if known is None:
            self._by_weight.update(owner)

    def add_weight(self, owner: bytes, change: int) -> None:
        """Record that the stored results of one of the owner's sessions grew or shrank by ``change`` bytes."""
        self._owners[owner].weight += change
        if change > 0:
            self._by_weight.update(owner)

    def remove(self, number: int, owner: bytes) -> None:
        """Remove a session. Its stored results must have been subtracted before (``add_weight``)."""
        sessions = self._owners[owner].sessions
        del sessions[number]
        if not sessions:
            del self._owners[owner]

    def pick_by_count(self) -> int:
        """Return the least recently used session of the owner with the most sessions.

        Among owners with the same number, the one whose oldest session was used least recently is selected.
        """
        return self._owners[self._by_count.first()].oldest[0]

    def pick_by_weight(self, in_use: int) -> int:
        """Return the least recently used session of the owner with the largest results, but never ``in_use``.

        There must be at least one other session.
        """
        first = self._by_weight.first()
        number = self._owners[first].oldest[0]
        if number != in_use:
            return number
        # The session in use is the most recent one, so its owner has no other.
        return self._owners[self._by_weight.first(excluded=first)].oldest[0]

    def _owner(self, owner: bytes) -> _Owner:
        return self._owners.setdefault(owner, _Owner())


class _Owner:
    """The sessions of one owner: number → last use, least recently used first."""

    __slots__ = ("sessions", "weight")

    def __init__(self) -> None:
        self.sessions: OrderedDict[int, int] = OrderedDict()
        self.weight = 0

    @property
    def count(self) -> int:
        return len(self.sessions)

    @property
    def oldest(self) -> tuple[int, int]:
        return next(iter(self.sessions.items()))

    def add(self, info: SessionInfo) -> None:
        self.sessions[info.number] = info.used
        self.weight += info.weight

    def record_use(self, number: int, used: int) -> None:
        self.sessions[number] = used
        self.sessions.move_to_end(number)


class _Ranking:
    """Finds the owner with the largest ``measure``, an attribute of ``_Owner``.

    A heap of (-measure, oldest use, owner), updated lazily. Only the last entry of each owner is valid. An owner whose
    measure grows gets a new entry immediately. An entry that ranks too high, because the measure shrank or a session
    was used, is corrected when it reaches the top. So the first correct entry at the top is the maximum.
    """

    def __init__(self, owners: dict[bytes, _Owner], measure: str) -> None:
        self._owners = owners
        self._measure = measure
        self._heap: list[tuple[int, int, bytes]] = []
        self._valid_entries: dict[bytes, tuple[int, int, bytes]] = {}
        self._rebuild()

    def update(self, name: bytes) -> None:
        self._push(self._entry(name))
        if len(self._heap) > 4 * len(self._owners) + 16:
            self._rebuild()

    def first(self, excluded: bytes | None = None) -> bytes:
        """Return the owner with the largest measure, except ``excluded``."""
        skipped: list[tuple[int, int, bytes]] = []
        while True:
            entry = self._heap[0]
            name = entry[2]
            if name not in self._owners or entry != self._valid_entries[name]:
                heappop(self._heap)
            elif entry != (now := self._entry(name)):
                heappop(self._heap)
                self._push(now)
            elif name == excluded:
                skipped.append(heappop(self._heap))
            else:
                for other in skipped:
                    heappush(self._heap, other)
                return name

    def _entry(self, name: bytes) -> tuple[int, int, bytes]:
        owner = self._owners[name]
        return -getattr(owner, self._measure), owner.oldest[1], name

    def _push(self, entry: tuple[int, int, bytes]) -> None:
        self._valid_entries[entry[2]] = entry
        heappush(self._heap, entry)

    def _rebuild(self) -> None:
        self._valid_entries = {name: self._entry(name) for name in self._owners}
        self._heap = list(self._valid_entries.values())
        heapify(self._heap)
