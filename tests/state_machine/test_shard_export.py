"""A moving shard is copied in chunks while it is written to; in the end the copy equals the original."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.state_machine.scripted_groups import filled
from tests.support.settings import machine_settings
from twisted_kv.common.constants import MIB, ROWS_CHUNK_BYTES
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, ErrorOutcome, Operation
from twisted_kv.state_machine.keys.expiry import EXPIRY_SPACE
from twisted_kv.state_machine.move_commands import Install
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.state_machine.runs import decode_run, encode_batch
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.shards import shard_export
from twisted_kv.state_machine.shards.shard import KEY_SPACE, Shard
from twisted_kv.state_machine.shards.shard_export import SKIPPED_MAX, ShardExport
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction

IN_PARTS = machine_settings(large_keys=2)

LIMIT = 1000


def keys_after(history, revision):
    keys = history.keys_after(revision)
    return None if keys is None else [*keys]


def rows_of(batches):
    return [row for batch in batches for row in batch.rows()]


def copied(source: Shard, bytes_max=10**6, meanwhile=lambda: None):
    """Copy a shard chunk by chunk, and call ``meanwhile`` after each. Returns the copy and the chunks."""
    destination, export, cursor, caught_up = Shard(IN_PARTS), ShardExport(3, 5, source), BEGINNING, False
    chunks = []
    while not caught_up:
        while not export.sort_some():
            pass
        batches, cursor, caught_up = export.chunk(cursor, bytes_max)
        rows = rows_of(batches)
        assert len(rows) <= 1 or sum(row.size for row in rows) <= bytes_max
        chunks.append(rows)
        destination.install(batches)
        meanwhile()
        caught_up = caught_up and cursor.since == source.change_count
    destination.finish_install()
    return destination, chunks


@settings(max_examples=40)
@given(st.integers(1, 400), st.integers(0, 30))
def test_chunks_contain_everything(bytes_max, count):
    """Keys and sessions, in order and with about ``bytes_max`` in each chunk."""
    source = filled(count, settings=IN_PARTS)
    destination, chunks = copied(source, bytes_max)
    seen = [(row.space, row.name) for rows in chunks for row in rows]
    assert seen == sorted(set(seen))
    assert (destination.keys.records, destination.bytes, destination.digest()) == (
        source.keys.records,
        source.bytes,
        source.digest(),
    )
    retry = Operation("h", "bytes", "x", 1, count + 2, 1)
    assert finish(destination.execute(retry, LIMIT)) == Done(b"\xff\x00"), "the stored result moves with the shard"


@pytest.mark.slow
@settings(max_examples=60)
@given(st.integers(1, 600), st.lists(st.tuples(st.sampled_from("padho"), st.integers(0, 12)), max_size=40))
def test_a_shard_that_is_written_to_is_copied_completely(bytes_max, writes):
    """Puts, appends, deletes, hashes and new sessions between the chunks, also with large values."""
    source = filled(8, settings=IN_PARTS)
    source.track_changes()
    left = list(writes)
    sequence = [20]

    def write():
        if not left:
            return
        verb, number = left.pop()
        if verb == "o":
            source.sessions.open(bytes([number]) * 16)
            return
        sequence[0] += 1
        value = None if verb == "d" else "w" * (200 * number if verb == "p" else 1)
        finish(source.execute(Operation(verb, f"é{number}", value, 1, sequence[0], sequence[0] - 3), LIMIT))

    destination, _ = copied(source, bytes_max, write)
    assert not left or bytes_max >= 1
    assert (destination.keys.records, destination.bytes) == (source.keys.records, source.bytes)
    assert list(destination.sessions.rows()) == list(source.sessions.rows())
    taken = [row for named in destination.take_changes().values() for row in named.items()]
    assert {name: value for name, value in taken if value is not None} == {
        **dict(source.keys.records.items()),
        **dict(source.sessions.rows()),
    }


def test_a_key_that_is_created_during_the_copy_is_sent_again_if_the_answer_is_lost():
    source = filled(3, settings=IN_PARTS)
    source.track_changes()
    export = ShardExport(3, 5, source)
    assert export.sort_some()
    _, cursor, _ = export.chunk(BEGINNING, 10**6)
    finish(source.execute(Operation("p", "new", "value", 1, 30, 1), LIMIT))
    for _ in range(2):
        batches, _, _ = export.chunk(cursor, 10**6)
        assert [row.name for row in rows_of(batches) if row.space == KEY_SPACE] == ["new"]


def test_a_cursor_is_valid_on_every_replica_of_the_source():
    """One replica was restarted, another started to export later; each continues where the other stopped."""
    source = filled(9, settings=IN_PARTS)
    source.track_changes()
    again = Shard(IN_PARTS)
    again.track_changes()
    first = ShardExport(3, 5, source)
    assert first.sort_some()
    rows, cursor, _ = first.chunk(BEGINNING, 60)
    destination = Shard(IN_PARTS)
    destination.install(rows)
    finish(source.execute(Operation("d", "é1", None, 1, 30, 1), LIMIT))
    finish(source.execute(Operation("p", "é8", "new", 1, 31, 1), LIMIT))
    for space, named in sorted(source.take_changes().items()):
        for name, value in sorted(named.items()):
            if value is not None:
                again.load(space, name, value)
    again.keys.revision = source.keys.revision  # it is stored with the copy
    assert again.digest() == source.digest()
    for copy in (again, source, again):
        export = ShardExport(3, 5, copy)
        assert export.sort_some()
        batches, cursor, caught_up = export.chunk(cursor, 10**6)
        destination.install(batches)
    assert caught_up and cursor.since == source.change_count == again.change_count
    destination.finish_install()
    assert (destination.keys.records, list(destination.sessions.rows())) == (
        source.keys.records,
        list(source.sessions.rows()),
    )


@pytest.mark.slow
def test_many_keys_are_sorted_in_steps():
    shard = Shard(IN_PARTS)
    names = [f"{number * 7919 % 50_021}" for number in range(2 * MACHINE_SETTINGS.sorted_keys + 1)]
    for name in names:
        shard.load(KEY_SPACE, name, "2 2 1\n")
    export = ShardExport(3, 5, shard)
    steps = 1
    while not export.sort_some():
        steps += 1
    assert steps >= 6, "three lists are sorted, then merged"
    batches, _, caught_up = export.chunk(BEGINNING, 1 << 30)
    assert caught_up and [row.name for row in rows_of(batches) if row.space == KEY_SPACE] == sorted(names)


@pytest.mark.slow
def test_many_keys_that_expire_are_sorted_in_steps() -> None:
    """Their times to live are rows, too."""
    shard = Shard(IN_PARTS)
    names = [f"{number * 7919 % 50_021}" for number in range(2 * MACHINE_SETTINGS.sorted_keys + 1)]
    shard.keys.load(KEY_SPACE, dict.fromkeys(names, "2 2 1\n"))
    shard.keys.expiries.load(dict.fromkeys(names, '{"ttl_ms":1000}'))
    export, steps = ShardExport(3, 5, shard), 1
    while not export.sort_some():
        steps += 1
    assert steps >= 11, "three lists are sorted, then merged, both for the keys and for their times to live"
    batches, _, _ = export.chunk(BEGINNING, 1 << 30)
    assert [row.name for row in rows_of(batches) if row.space == EXPIRY_SPACE] == sorted(names)


def test_an_export_continued_by_another_replica_is_complete():
    """A new leader that has not applied all changes, and one that starts to export after all changes."""
    source, behind, late, destination = (
        filled(9, settings=IN_PARTS),
        filled(9, settings=IN_PARTS),
        filled(9, settings=IN_PARTS),
        Shard(IN_PARTS),
    )
    for copy in (source, behind, late):
        copy.track_changes()
    changes = [Operation("p", "é4", "new", 1, 30, 1), Operation("d", "é0", None, 1, 31, 1)]
    finish(source.execute(changes[0], LIMIT))
    cursor = BEGINNING
    for copy, bytes_max in ((source, 100), (behind, 90), (late, 10**6), (source, 10**6)):
        if copy is late:
            finish(source.execute(changes[1], LIMIT))
            for change in changes:
                finish(late.execute(change, LIMIT))
        export = ShardExport(3, 5, copy)
        assert export.sort_some()
        batches, cursor, caught_up = export.chunk(cursor, bytes_max)
        assert batches
        destination.install(batches)
    assert caught_up and cursor.since == source.change_count == late.change_count > behind.change_count == 0
    destination.finish_install()
    assert (destination.keys.records, list(destination.sessions.rows())) == (
        source.keys.records,
        list(source.sessions.rows()),
    )


class CountedLookUps:
    """The contents of a shard; counts the rows that are looked up."""

    def __init__(self, contents: Shard) -> None:
        self._contents = contents
        self.count = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._contents, name)

    def row_value(self, space: str, name: str) -> Any:
        self.count += 1
        return self._contents.row_value(space, name)


def test_a_chunk_looks_only_at_the_keys_that_it_contains() -> None:
    """To look at a million keys blocks the server for seconds."""
    shard = Shard(IN_PARTS)
    for number in range(1000):
        shard.load(KEY_SPACE, f"{number:04d}", "2 2 1\nvalue")
    counted: Any = CountedLookUps(shard)
    export, cursor, names = ShardExport(3, 5, counted), BEGINNING, []
    assert export.sort_some()
    while not cursor.walked:
        counted.count = 0
        batches, cursor, _ = export.chunk(cursor, 500)
        rows = rows_of(batches)
        assert counted.count <= len(rows) + 1
        names += [row.name for row in rows if row.space == KEY_SPACE]
    assert sorted(names) == [f"{number:04d}" for number in range(1000)]


def moved_by_commands(source: Shard) -> Shard:
    """Copy a shard as groups do: the destination logs each chunk as a command."""
    destination, export, cursor = Shard(IN_PARTS), ShardExport(3, 5, source), BEGINNING
    while not export.sort_some():
        pass
    while not cursor.walked:
        batches, cursor, caught_up = export.chunk(cursor, ROWS_CHUNK_BYTES)
        runs = tuple(run for batch in batches for run in encode_batch(batch, 0))
        command = GROUP_COMMANDS.encode(Install(3, 5, 0, runs, cursor, caught_up, False, 0))
        destination.install(map(decode_run, GROUP_COMMANDS.decode(command).runs))
    destination.finish_install()
    return destination


def test_the_largest_changes_are_kept_in_memory_only() -> None:
    """Their row would be too large for a command, and even for a restart, which would stop the whole group."""
    source = Shard(IN_PARTS)
    finish(source.keep_history(True))
    session = source.sessions.open(b"n" * 16)
    for sequence, key in enumerate("ab", 1):
        assert finish(source.execute(Operation("p", key, key * 9 * MIB, session, sequence, 1), 9 * MIB)) == Done()
    known = source.keys.revision
    assert keys_after(source.keys.history, known - 1) == ["b"]
    deletion = TRANSACTIONS.encode(Transaction((), (Step("d", "a"), Step("d", "b"))))
    assert isinstance(finish(source.execute(Operation("t", "a", deletion, session, 3, 1), LIMIT)), Done)
    for shard in (source, moved_by_commands(source)):
        history, deleted = shard.keys.history, shard.keys.revision
        assert (
            keys_after(history, known) == (["a", "b"] if shard is source else None)
            and keys_after(history, deleted) == []
        )
        finish(shard.execute(Operation("p", "c", "", session, 4, 1), LIMIT))
        assert keys_after(history, deleted) == ["c"]


@pytest.mark.slow
def test_every_stored_result_fits_into_a_command() -> None:
    """Many small entries need more bytes than their keys and values have."""
    source = Shard(IN_PARTS)
    names = [f"k{number:06d}" for number in range(30_000)]
    source.keys.load(KEY_SPACE, {"k": "2 2 1\n" + "x" * (15 * MIB + MIB // 2), **dict.fromkeys(names, "2 2 1\n")})
    for name in names:
        source.keys.expiries.set(name, 1000)
    read = TRANSACTIONS.encode(Transaction((), (Step("g", "k", end="l"),)))
    outcome = finish(source.execute(Operation("t", "k", read, source.sessions.open(b"n" * 16), 1, 1), LIMIT))
    assert isinstance(outcome, ErrorOutcome) and outcome.error == "ValueTooLarge"
    assert finish(moved_by_commands(source).execute(Operation("t", "k", read, 1, 1, 1), LIMIT)) == outcome


@pytest.mark.parametrize("count", [0, 1, 6, 7, 8, 50, 300])
def test_names_are_sorted_in_parts(count: int) -> None:
    names = [f"{13 * number % 307:03}" for number in range(count)]
    parts: list[tuple[str, ...]] = []
    steps = list(shard_export._sort([names[:40], names[40:]], parts, 7))
    assert len(steps) >= count // 7 - 1 and [name for part in parts for name in part] == sorted(names)
    for after in (None, "", "150", *names):
        assert [*shard_export._after(parts, after)] == [name for name in sorted(names) if after is None or name > after]


def test_an_export_is_freed_in_parts() -> None:
    """All names at once would block the reactor."""
    source = Shard()
    source.keys.records.update({f"{number:06}": "" for number in range(2 * shard_export.FREED_AT_ONCE + 1)})
    export = ShardExport(3, 5, source)
    while not export.sort_some():
        pass
    assert [export.free() for _ in range(4)] == [True, True, False, False]


def test_a_chunk_passes_over_a_limited_number_of_deleted_keys():
    source, names = Shard(IN_PARTS), [f"{number:05}" for number in range(SKIPPED_MAX + 2)]
    source.keys.load("key", dict.fromkeys(names, "2 2 1\nv"))
    source.track_changes()
    export = ShardExport(0, 1, source)
    while not export.sort_some():
        pass
    finish(source.change_keys(dict.fromkeys(names[:-1]), {}))
    first = export.chunk(BEGINNING, 1000)
    assert (first.batches, first.cursor.walked) == ((), False)
    assert [*export.chunk(first.cursor, 1000).batches[0].values] == names[-1:]
