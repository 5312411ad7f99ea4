"""Writes rows to a data store, reads them from it, and loads them into a state machine."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from twisted_kv.state_machine.rows import Row, batches_of
from twisted_kv.state_machine.runs import Run, decode_run, encode_batch
from twisted_kv.state_machine.shards.shard import KEY_SPACE


def write_rows(checkpoint: Any, rows: Iterable[Row]) -> None:
    """Write rows with different keys."""
    checkpoint.write(list(batches_of(sorted(rows, key=lambda row: row.key))))


def key_row(name: str, value: Any, shard: int = 0, num: int = 1) -> Row:
    """Return the row of a key."""
    return Row(shard, num, KEY_SPACE, name, value)


def write_checkpoint(store: Any, rows: Iterable[Row], index: int | None = None, fresh: bool = False) -> None:
    """Write rows with different keys as a checkpoint, at the next index unless one is given."""
    checkpoint = store.checkpoint(fresh)
    write_rows(checkpoint, rows)
    checkpoint.commit(store.position()[0] + 1 if index is None else index, 1)


def read_rows(store: Any) -> list[Row]:
    """Return all rows of the last checkpoint, in key order."""
    snapshot = store.snapshot()
    try:
        return page_of(snapshot, None, 1 << 40)
    finally:
        snapshot.close()


def load_rows(machine: Any, rows: Iterable[Row]) -> None:
    """Load a state machine with rows in key order."""
    machine.load(batches_of(rows))


def key_counts(store: Any) -> Mapping[tuple[int, int, str], int]:
    """Return (shard, num, space) → number of stored keys."""
    return Counter((row.shard, row.num, row.space) for row in read_rows(store) if row.space == KEY_SPACE)


def runs_of(rows: Iterable[Row]) -> tuple[Run, ...]:
    """Encode rows with different keys, as servers send them."""
    return tuple(run for batch in batches_of(sorted(rows, key=lambda row: row.key)) for run in encode_batch(batch, 0))


def page_of(snapshot, after, bytes_max):
    """Return the rows of one page of a snapshot."""
    return [row for batch in snapshot.batches(after, bytes_max) for row in batch.rows()]


def rows_in(runs: Iterable[Run]) -> list[Row]:
    """Return the rows of runs."""
    return [row for run in runs for row in decode_run(run).rows()]


def values_of(keys: Any) -> dict[str, Any]:
    """Return key → value, of a KeyTable."""
    return {key: keys.get(key) for key in keys}
