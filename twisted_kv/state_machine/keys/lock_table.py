"""The two-phase commit state of a shard copy: its locks, and the transactions that it coordinates.

Both tables are stored and move with the shard (state_machine/commit_commands).
"""

import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from twisted_kv.common.codec import Codec
from twisted_kv.state_machine.commit_commands import CoordinatorRow, Decided, LockedPart, ShardPart, TransactionId
from twisted_kv.state_machine.keys.footprints import Access, AccessSet, Footprint, access_of
from twisted_kv.state_machine.replay.old_levels import shares_locks
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step

LOCK_SPACE: Final = "lock"
COORDINATOR_SPACE: Final = "transaction"
COORDINATOR_ROWS: Final[Codec[CoordinatorRow]] = Codec(CoordinatorRow)
_LOCK_ROWS: Final[Codec[Any]] = Codec(LockedPart)


class TransactionRows[R]:
    """A StoredTable with one row for each transaction or batch.

    Attributes:
        rows: the row of each transaction. Only this class may change it.
    """

    def __init__(self, codec: Codec[R]) -> None:
        self.rows: dict[TransactionId, R] = {}
        self._codec = codec
        # Id → whether a checkpoint may have the row. Most rows are deleted again before the next one.
        self._changed: dict[TransactionId, bool] = {}
        self._listener: Callable[[str], None] | None = None

    def __len__(self) -> int:
        return len(self.rows)

    def set(self, id_: TransactionId, row: R | None) -> None:
        """Store a row; None deletes it."""
        if not self._changed.setdefault(id_, id_ in self.rows) and row is None:
            del self._changed[id_]
        self._replace(id_, row)
        if self._listener is not None:
            self._listener(_name_of(id_))

    def _replace(self, id_: TransactionId, row: R | None) -> None:
        if row is None:
            self.rows.pop(id_, None)
        else:
            self.rows[id_] = row

    def set_listener(self, listener: Callable[[str], None] | None) -> None:
        """Call ``listener`` with the name of each row that changes from now on."""
        self._listener = listener

    def names(self) -> list[str]:
        """Return the names of all rows."""
        return [_name_of(id_) for id_ in self.rows]

    def row_value(self, name: str) -> bytes | None:
        """Return the current value of a row, or None if there is no such row."""
        row = self.rows.get(_id_of(name))
        return None if row is None else self._encode(row)

    def _encode(self, row: R) -> bytes:
        return self._codec.encode(row)

    def take_changes(self) -> dict[str, Value | None]:
        """Return the rows that changed since the last call; None: deleted."""
        changed, self._changed = self._changed, {}
        return {name: self.row_value(name) for name in map(_name_of, changed)}

    def install(self, rows: Mapping[str, Value | None]) -> None:
        """Store rows received from a shard's source group, for the next checkpoint to write. None deletes a row."""
        self._changed.update(dict.fromkeys(map(_id_of, rows), True))
        self.load(rows)

    def load(self, rows: Mapping[str, Value | None]) -> None:
        """Restore stored rows. A value replaces one that was loaded before; None deletes the row."""
        for name, value in rows.items():
            self._replace(_id_of(name), None if value is None else self._codec.decode(value))

    def digest(self) -> int:
        """Return a hash of all rows, independent of their order."""
        return sum(zlib.crc32(self._encode(row), zlib.crc32(b"%a" % (id_,))) for id_, row in self.rows.items())


class CoordinatorTable(TransactionRows[CoordinatorRow]):
    """The records of the transactions and batches that a shard coordinates."""

    def __init__(self) -> None:
        super().__init__(COORDINATOR_ROWS)

    def _encode(self, row: Any) -> bytes:
        """Omit a stamp of 0, so that members of version 0.5 store the same bytes and compute the same digest."""
        is_short = type(row) is Decided and not row.stamp
        fields: Any = (Decided.__struct_config__.tag, row.tokens, row.branch) if is_short else row
        return COORDINATOR_ROWS.encode(fields)


class LockTable(TransactionRows[LockedPart]):
    """The locks of a shard copy.

    Attributes:
        locked: the keys and leases that the locks cover. Writes to them must wait.
        written: the subset that the transactions may change. Reads must wait too, because a transaction's client may
            already have its result.
    """

    def __init__(self) -> None:
        super().__init__(_LOCK_ROWS)
        self._accesses = AccessSet()
        self.locked = self._accesses.used
        self.written = self._accesses.written
        self._decoded: dict[TransactionId, tuple[Sequence[ShardPart], Access]] = {}

    def blocks_read(self, footprint: Footprint) -> bool:
        """Return whether a read with this footprint must wait."""
        return bool(self.rows) and self.written.overlaps(footprint)

    def blocks(self, access: Access, level: int) -> bool:
        """Return whether an operation or another lock must wait, in a group of this feature level."""
        if not shares_locks(level):
            return self.locked.overlaps(access.used)
        return bool(self.rows) and self._accesses.excludes(access)

    def may_block(self, parts: Sequence[Condition | Step]) -> bool:
        """Return False if these conditions and steps certainly need not wait. This costs much less than ``blocks``."""
        for part in parts if self.rows else ():
            if part.end is not None or part.key in self.locked or (type(part) is Step and part.lease):
                return True
        return False

    def parts_of(self, id_: TransactionId) -> Sequence[ShardPart]:
        """Return the conditions and steps for which a lock is held. A single transaction has position 0."""
        return self._decoded[id_][0]

    def access_of(self, id_: TransactionId) -> Access:
        """Return the keys that a lock covers."""
        return self._decoded[id_][1]

    def _encode(self, row: LockedPart) -> bytes:
        """Omit empty ``parts``, so that members of version 0.5 store the same bytes and compute the same digest."""
        return _LOCK_ROWS.encode(row if row.parts else (row.token, row.part, row.caller, row.leases))

    def _replace(self, id_: TransactionId, row: LockedPart | None) -> None:
        super()._replace(id_, row)
        if id_ in self._decoded:
            self._accesses.remove(self._decoded.pop(id_)[1])
        if row is not None:
            parts = row.parts or (ShardPart(0, TRANSACTIONS.decode(row.part), row.caller),)
            access = access_of([each for part in parts for each in part.transaction.outer_parts], row.leases)
            self._decoded[id_] = (parts, access)
            self._accesses.add(access)


def _name_of(id_: TransactionId) -> str:
    return ".".join(map(str, id_))


def _id_of(name: str) -> TransactionId:
    home, session, sequence = map(int, name.split("."))
    return home, session, sequence
