"""Runs: encoded rows with a checksum."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import VALUE_BYTES_CEILING, WIRE_BODY_BYTES_MAX
from twisted_kv.state_machine.rows import BATCH_BYTES, Batch
from twisted_kv.state_machine.runs import Run, decode_run, encode_batch

TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=9)


@pytest.mark.slow
@given(st.dictionaries(TEXT, st.none() | TEXT | st.binary(max_size=9), min_size=1))
def test_decoding_returns_the_same_rows(values):
    batch = Batch(3, 7, "key", dict(sorted(values.items())))
    runs = list(encode_batch(batch, 5))
    found = {}
    for run in runs:
        decoded = decode_run(run)
        assert decoded[:3] == (3, 7, "key") and run.row_count == len(decoded.values)
        assert run.first == min(decoded.values)
        found |= decoded.values
    assert found == values
    assert all(type(found[name]) is type(value) for name, value in values.items())
    assert len(runs) == 1 + ({str, bytes} <= set(map(type, values.values())))


@pytest.mark.parametrize("value", ["\x01" * VALUE_BYTES_CEILING, bytes(VALUE_BYTES_CEILING)], ids=["text", "bytes"])
def test_the_largest_value_fits_into_a_message(value):
    """JSON would make it up to six times larger."""
    [run] = encode_batch(Batch(0, 1, "key", {"k": value}), 1)
    assert len(msgspec.msgpack.encode(run)) < WIRE_BODY_BYTES_MAX
    assert decode_run(run).values == {"k": value}


def test_rows_are_readable_json():
    [run] = encode_batch(Batch(0, 1, "key", {"a": "é", "b": None}), 1)
    assert run.rows.decode() == '{"a":"é","b":null}'
    [run] = encode_batch(Batch(0, 1, "key", {"a": b"\xff"}), 1)
    assert (run.kind, run.rows.decode()) == ("bytes", '{"a":"/w=="}')


@pytest.mark.parametrize(
    "change",
    [
        *({"generation": 2}, {"shard": 1}, {"num": 2}, {"space": "kex"}, {"kind": "bytes"}, {"kind": "newer"}),
        *({"first": "b"}, {"last": "b"}, {"row_count": 2}, {"crc": 1}, {"rows": b'{"a":"2"}'}),
    ],
    ids=str,
)
def test_every_field_is_covered_by_the_checksum(change):
    [run] = encode_batch(Batch(0, 1, "key", {"a": "1"}), 1)
    run.check()
    with pytest.raises(Malformed, match="a run of copy"):
        decode_run(msgspec.structs.replace(run, **change))


def test_a_batch_is_split_until_its_parts_are_small():
    values = {f"{number:03}": "v" * (BATCH_BYTES if number == 50 else 1000) for number in range(2000)}
    parts = list(Batch(0, 1, "key", values).parts())
    assert {name: value for part in parts for name, value in part.values.items()} == values
    assert max(part.size for part in parts if len(part.values) > 1) <= BATCH_BYTES


def test_a_run_is_an_array_in_a_message():
    """So later versions may add fields at its end."""
    [run] = encode_batch(Batch(0, 1, "key", {"a": "1"}), 1)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(run), type=Run) == run
    assert isinstance(msgspec.msgpack.decode(msgspec.msgpack.encode(run)), list)
