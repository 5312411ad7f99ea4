"""Runs: sorted rows from one space of a shard copy, encoded as JSON with a checksum.

A run is written once and then passed on unchanged: to disk, to a follower that catches up, and back into memory. If two
runs contain the same row, the later generation wins.
"""

from collections.abc import Iterator
from typing import Any, Final

import msgspec
from zlib_ng.zlib_ng import crc32

from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.packed_records import unpack
from twisted_kv.state_machine.rows import BATCH_BYTES, KEY_SPACE, Batch

TEXT: Final = "text"
BYTES: Final = "bytes"
LARGE_TEXT: Final = "large text"
LARGE_BYTES: Final = "large bytes"
KINDS: Final = frozenset({TEXT, BYTES, LARGE_TEXT, LARGE_BYTES})

_encode = msgspec.json.Encoder().encode
_decode_text = msgspec.json.Decoder().decode
_decode_bytes = msgspec.json.Decoder(dict[str, bytes | None]).decode


class Run(msgspec.Struct, frozen=True, array_like=True):
    """A sorted batch of rows, encoded for storage or transfer.

    Attributes:
        generation: number of the checkpoint that wrote the rows.
        shard, num, space: where the rows belong, as in Row.
        kind: the type of the values: TEXT, or BYTES encoded in base64. A null value deletes a row. With LARGE_TEXT and
            LARGE_BYTES, ``rows`` is the raw value of a single row instead of JSON.
        first, last: the lowest and the highest name.
        row_count: number of rows.
        crc: CRC-32 of all other fields.
        rows: a JSON object, name → value.
    """

    generation: int
    shard: int
    num: int
    space: str
    kind: str
    first: str
    last: str
    row_count: int
    crc: int
    rows: bytes

    def check(self) -> None:
        """Raise Malformed if the run was changed, or is of a kind that this version does not know."""
        if self.kind not in KINDS or self.crc != _crc(*self.fields):
            raise Malformed(f"a run of copy ({self.shard}, {self.num})")

    def batch(self) -> Batch:
        """Return the rows; ``check`` must have been called before."""
        values: Any
        if self.kind == TEXT:
            values = _decode_text(self.rows)
        elif self.kind == BYTES:
            values = _decode_bytes(self.rows)
        else:
            values = {self.first: self.rows if self.kind == LARGE_BYTES else self.rows.decode()}
        return Batch(self.shard, self.num, self.space, values)

    @property
    def fields(self) -> tuple[int, int, int, str, str, str, str, int, bytes]:
        """All fields without the checksum."""
        return (
            self.generation,
            self.shard,
            self.num,
            self.space,
            self.kind,
            self.first,
            self.last,
            self.row_count,
            self.rows,
        )


def encode_batch(batch: Batch, generation: int) -> Iterator[Run]:
    """Encode a batch of limited size as one run, or two if it contains text and bytes."""
    values = batch.values
    types = set(map(type, values.values()))
    if bytes in types and batch.space == KEY_SPACE:
        values = {name: unpack(record) for name, record in values.items()}
        types = set(map(type, values.values()))
    if len(values) == 1 and types != {type(None)}:
        [(name, value)] = values.items()
        if len(batch.values[name] or "") > BATCH_BYTES:
            # JSON would make it larger, and messages are limited.
            large = isinstance(value, bytes)
            content = value if isinstance(value, bytes) else value.encode()  # type: ignore[union-attr]
            yield _make_run(batch, generation, LARGE_BYTES if large else LARGE_TEXT, [name], content)
            return
    if bytes not in types:
        parts = {TEXT: values}
    elif str not in types:
        parts = {BYTES: values}
    else:
        parts = {
            TEXT: {name: value for name, value in values.items() if not isinstance(value, bytes)},
            BYTES: {name: value for name, value in values.items() if isinstance(value, bytes)},
        }
    for kind, named in parts.items():
        if named:
            yield _make_run(batch, generation, kind, list(named), _encode(named))


def decode_run(run: Run) -> Batch:
    """Return the rows of a run.

    Raises:
        Malformed: it was changed.
    """
    run.check()
    return run.batch()


def _make_run(batch: Batch, generation: int, kind: str, names: list[str], rows: bytes) -> Run:
    shard, num, space, _ = batch
    first, last, row_count = names[0], names[-1], len(names)
    crc = _crc(generation, shard, num, space, kind, first, last, row_count, rows)
    return Run(generation, shard, num, space, kind, first, last, row_count, crc, rows)


def _crc(
    generation: int,
    shard: int,
    num: int,
    space: str,
    kind: str,
    first: str,
    last: str,
    row_count: int,
    rows: bytes,
) -> int:
    # Names may contain any character.
    header = f"{generation} {shard} {num} {row_count} {len(first)} {len(last)} {space} {kind} {first}{last}"
    return crc32(rows, crc32(header.encode()))
