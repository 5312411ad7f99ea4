"""The contents of a shard copy: operations are executed once, and rows are stored and restored."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.state_machine.scripted_groups import filled, opened
from tests.support.row_helpers import values_of
from twisted_kv.common.constants import SESSION_RESULT_BYTES_MAX
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Expired, Operation
from twisted_kv.state_machine.keys.key_table import REVISION_SPACE
from twisted_kv.state_machine.keys.records import make_record
from twisted_kv.state_machine.rows import BEGINNING, Row
from twisted_kv.state_machine.shards.shard import KEY_SPACE, SESSION_SPACE, Shard
from twisted_kv.state_machine.shards.shard_export import ShardExport
from twisted_kv.state_machine.slices import finish

LIMIT = 1000


def measured(shard):
    return sum(
        len(part.encode() if isinstance(part, str) else part) for item in values_of(shard.keys).items() for part in item
    )


@pytest.mark.slow
@settings(max_examples=100)
@given(
    st.lists(
        st.tuples(st.sampled_from("pahd"), st.sampled_from(["x", "é", "z"]), st.sampled_from(["1", "2é", b"3"])),
        max_size=12,
    ),
    st.lists(st.integers(0, 11), max_size=30),
)
def test_retries_in_any_order_change_nothing(script, repeats):
    """A retry gets the first outcome, however late it is."""
    shard = opened()
    operations = [
        Operation(verb, key, None if verb == "d" else value, 1, sequence, 1)
        for sequence, (verb, key, value) in enumerate(script, 1)
    ]
    outcomes = [finish(shard.execute(operation, LIMIT)) for operation in operations]
    after = dict(values_of(shard.keys).items())
    for position in repeats:
        if position < len(operations):
            assert finish(shard.execute(operations[position], LIMIT)) == outcomes[position]
    assert values_of(shard.keys) == after
    assert shard.bytes == measured(shard)


def test_unknown_sessions_and_late_sequences_are_refused():
    shard = opened()
    assert finish(shard.execute(Operation("p", "k", "v", 9, 1, 1), LIMIT)) == Expired()
    assert finish(shard.execute(Operation("p", "k", "new", 1, 7, 7), LIMIT)) == Done()
    assert finish(shard.execute(Operation("p", "k", "late", 1, 6, 6), LIMIT)) == Expired()
    assert values_of(shard.keys) == {"k": "new"}


def test_another_request_with_a_used_sequence_is_refused():
    shard = opened()
    finish(shard.execute(Operation("p", "k", "v", 1, 1, 1), LIMIT))
    answer = finish(shard.execute(Operation("p", "k", "w", 1, 1, 1), LIMIT))
    assert isinstance(answer, ErrorOutcome)
    assert values_of(shard.keys) == {"k": "v"}


def test_a_refused_operation_stays_refused():
    """Also if a retry would succeed now."""
    shard = opened()
    finish(shard.execute(Operation("p", "k", b"bytes", 1, 1, 1), LIMIT))
    refused = finish(shard.execute(Operation("a", "k", "text", 1, 2, 1), LIMIT))
    assert isinstance(refused, ErrorOutcome) and refused.error == "WrongType"
    finish(shard.execute(Operation("d", "k", None, 1, 3, 1), LIMIT))
    assert finish(shard.execute(Operation("a", "k", "text", 1, 2, 1), LIMIT)) == refused
    assert values_of(shard.keys) == {}


@pytest.mark.slow
def test_an_operation_is_refused_if_its_result_cannot_be_stored():
    """This refusal is not stored, so a retry is executed later."""
    shard = opened()
    half = SESSION_RESULT_BYTES_MAX // 2 + 1
    for sequence, key in ((1, "a"), (2, "b")):
        finish(shard.execute(Operation("p", key, "x" * half, 1, sequence, 1), half))
    assert finish(shard.execute(Operation("h", "a", "1", 1, 3, 1), half)) == Done("x" * half)
    refused = finish(shard.execute(Operation("h", "b", "1", 1, 4, 1), half))
    assert isinstance(refused, ErrorOutcome) and refused.error == "Overloaded"
    assert values_of(shard.keys)["b"] == "x" * half
    assert finish(shard.execute(Operation("h", "b", "1", 1, 4, 4), half)) == Done("x" * half)


def test_taken_changes_do_not_change_later():
    shard = opened()
    finish(shard.execute(Operation("p", "k", "1", 1, 1, 1), LIMIT))
    finish(shard.execute(Operation("p", "gone", "1", 1, 2, 1), LIMIT))
    first = shard.take_changes()
    finish(shard.execute(Operation("a", "k", "2", 1, 3, 1), LIMIT))
    finish(shard.execute(Operation("d", "gone", None, 1, 4, 1), LIMIT))
    assert first[KEY_SPACE] == {"k": "2 2 1\n1", "gone": "3 3 1\n1"}
    second = shard.take_changes()
    assert second[KEY_SPACE]["k"] == "4 2 2\n12" and second[KEY_SPACE]["gone"] is None
    assert shard.take_changes() == {}


def test_installed_rows_are_written_by_the_next_checkpoint():
    """A copy that has received only some rows can be stored and restored, with its sessions."""
    source, destination = filled(5), Shard()
    export = ShardExport(0, 1, source)
    assert export.sort_some()
    batches, _, _ = export.chunk(BEGINNING, 10**6)
    destination.install(batches)
    rows = [row for batch in batches for row in batch.rows() if row.space != REVISION_SPACE]
    taken = [Row(0, 1, space, *row) for space, named in destination.take_changes().items() for row in named.items()]
    assert {(row.space, row.name): row.value for row in taken} == {(row.space, row.name): row.value for row in rows}
    assert {row.space for row in taken} == {KEY_SPACE, SESSION_SPACE}
    half = Shard()
    half.keys.revision = destination.keys.revision  # it is stored with the copy
    for row in taken:
        half.load(row.space, row.name, row.value, complete=False)
    assert half.digest() == destination.digest()
    half.finish_install()
    destination.finish_install()
    assert half.digest() == destination.digest() == source.digest()


def test_the_digest_depends_on_types_and_not_on_order():

    def digest(*items):
        shard = Shard()
        for key, value in items:
            shard.load(KEY_SPACE, key, make_record(value, 2, 2, 1))
        return shard.digest()

    assert digest(("a", "1"), ("b", "2")) == digest(("b", "2"), ("a", "1"))
    assert digest(("a", "1"), ("b", "2")) != digest(("a", "2"), ("b", "1"))
    assert digest(("a", "1")) != digest(("a", b"1"))
    assert digest() != digest(("a", ""))
    assert opened().digest() != digest(), "the digest includes sessions"


def test_taking_changes_does_not_copy_them():
    """The cost must not depend on the number of changed keys."""
    shard = filled(5)
    shard.take_changes()
    finish(shard.execute(Operation("p", "k", "1", 1, 20, 20), LIMIT))
    changed = shard.keys._changed_records
    assert shard.take_changes()[KEY_SPACE] is changed


def test_keys_can_be_restored_together_or_one_by_one():
    keys = {"a": "2 2 1\n1", "é": "3 3 1\n\N{EURO SIGN}", "b": b"4 4 1\n\0\xff"}
    one, other = Shard(), Shard()
    for name, value in keys.items():
        one.load(KEY_SPACE, name, value)
    other.keys.load(KEY_SPACE, {"a": keys["a"]})
    other.keys.load(KEY_SPACE, {name: value for name, value in keys.items() if name != "a"})
    assert (values_of(one.keys), one.bytes, one.digest()) == (values_of(other.keys), other.bytes, other.digest())
    other.keys.load(KEY_SPACE, {"a": "5 2 2\n22", "b": None, "never": None})
    assert values_of(other.keys) == {"a": "22", "é": "\N{EURO SIGN}"} and other.bytes == measured(other)


@pytest.mark.parametrize("is_watched", [False, True])
def test_a_put_changes_a_moving_shard_in_the_same_way_on_both_paths(is_watched):
    """Members of older versions use ``execute``, and a cursor must mean the same on all members."""
    short, general = shards = opened(), opened()
    for shard in shards:
        shard.track_changes()
        finish(shard.keep_history(is_watched))
        shard.keys.change("k1", "expires", ttl_ms=1000)
        shard.get_hash_job().advance(1 << 30)
    for sequence in range(1, 400):
        operation = Operation("p", f"k{sequence % 300}", str(sequence), 1, sequence, max(1, sequence - 3))
        assert short.put_new(operation) and finish(general.execute(operation, LIMIT)) == Done()
        if sequence < 5:
            assert [*short.changes_after(0)] == [*general.changes_after(0)]
    assert [*short.changes_after(0)] == [*general.changes_after(0)]
    assert (short.digest(), short.content) == (general.digest(), general.content)
