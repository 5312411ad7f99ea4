"""The history of a shard: every change once and in order, also after a restart or a move."""

from random import Random
from typing import Any

import pytest

from tests.state_machine.group_examples import K0, serving_both
from tests.state_machine.scripted_groups import Group, carry_out, settle
from tests.state_machine.scripted_groups import History as Configurations
from tests.support.settings import machine_settings
from twisted_kv.common.codec import Codec
from twisted_kv.state_machine.commands import (
    FROM_NOW_ON,
    AdoptUsers,
    ChangesPage,
    KeepHistory,
    Operation,
    ReadChanges,
    ShardPosition,
)
from twisted_kv.state_machine.keys import history
from twisted_kv.state_machine.keys.history import ChangedKey, History, row_name
from twisted_kv.state_machine.keys.records import make_record
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction
from twisted_kv.state_machine.users import User, Users

TAG = f"{{{K0}}}"


def change(number: int) -> tuple[ChangedKey, ...]:
    return (ChangedKey("k", str(number), 0, None, 0),)


def revisions(table: History) -> list[int]:
    return [revision for revision, _ in table.after(table.beginning + 1, "")]


def move(source: History, target: History, names: list[str]) -> None:
    for name in names:
        target.install({name: source.row_value(name)})


def test_the_oldest_changes_are_dropped() -> None:
    """The newest one never is."""
    settings = machine_settings(history_bytes=1500)
    table, stored = History(settings), History(settings)
    table.start(5)
    for revision in range(6, 30):
        table.add(revision, change(revision))
        finish(table.reduce_to(0))
        stored.load(table.take_changes())
    assert revisions(table) == revisions(stored) == [26, 27, 28, 29]
    assert (table.beginning, table.digest()) == (25, stored.digest())
    table.add(30, (ChangedKey("k", "x" * 2000, 0, None, 0),))
    assert finish(table.drop_up_to(30, 100)) == 4 and revisions(table) == [30]


def test_members_that_keep_different_amounts_have_the_same_digest(new_seed: int) -> None:
    """Also after restarts, and with revisions that are too large for a row."""
    settings = machine_settings(history_bytes=2000, history_row_bytes=3000)
    random, least, most, rows = Random(new_seed), History(settings), History(settings), {}
    for table in (least, most):
        table.start(0)
    for revision in range(1, 300):
        changed = (ChangedKey("k", "x" * random.choice([1, 1, 1, 300, 300, 2500, 2900]), 0, None, 0),)
        for table, limit in ((least, 0), (most, random.randint(0, 50_000))):
            table.add(revision, changed)
            finish(table.reduce_to(limit))
            assert table.extra_bytes <= limit
        rows |= most.take_changes()
        restarted = History(settings)
        restarted.load({name: value for name, value in rows.items() if value is not None})
        assert least.digest() == most.digest() == restarted.digest(), new_seed
        assert restarted.last == revision and restarted.names() == most.names(), new_seed


def test_keys_are_kept_longer_than_values() -> None:
    table = History(machine_settings(history_bytes=1000))
    table.start(0)
    for revision in range(1, 11):
        table.add(revision, (ChangedKey(f"k{revision}", "x" * 10_000, 0, None, 0),))
    finish(table.reduce_to(25_000))
    assert revisions(table) == [8, 9, 10] and [*table.dropped_keys(6)] == ["k6", "k7"]
    assert [*table.keys_after(0)] == [f"k{revision}" for revision in range(1, 11)]
    assert finish(table.drop_up_to(5, 3)) == 3 and table.dropped_keys(3) is None and len([*table.dropped_keys(4)]) == 4


def test_revisions_without_changes_are_dropped_too() -> None:
    """A transaction can delete what it has created."""
    table = History(machine_settings(history_bytes=1000))
    table.start(5)
    for revision in range(6, 100):
        table.add(revision, ())
    finish(table.reduce_to(0))
    assert len(table) < 10
    finish(table.stop())
    assert table.bytes == 0


def test_its_size_is_known_after_a_restart() -> None:
    table, stored = History(), History()
    table.start(5)
    for revision in range(6, 16):
        table.add(revision, (ChangedKey("k", "x" * 1000, 0, None, 0),))
    stored.load(table.take_changes())
    assert stored.bytes == table.bytes > 10_000
    stored.load({row_name(15): None, row_name(14): stored.row_value(row_name(14))})
    assert len(revisions(stored)) == 9 and stored.bytes == 0.9 * table.bytes
    finish(table.stop())
    assert table.bytes == 0


def test_changes_that_the_source_drops_while_the_shard_moves_leave_no_gap() -> None:
    settings = machine_settings(history_bytes=1100)
    source, target = History(settings), History(settings)
    source.start(0)
    for revision in range(1, 9):
        source.add(revision, change(revision))
    names = source.names()
    move(source, target, names[:4])
    source.add(9, change(9))
    finish(source.reduce_to(0))
    move(source, target, [*names[4:], history.row_name(9)])
    assert revisions(source) == revisions(target) == [7, 8, 9]


def test_a_source_that_starts_again_while_the_shard_moves() -> None:
    """Its earlier changes must not remain at the destination: they would count as the oldest ones."""
    source, target = History(), History()
    source.start(0)
    for revision in range(1, 4):
        source.add(revision, change(revision))
    move(source, target, source.names())
    finish(source.stop())
    source.start(8)
    move(source, target, [history.BEGINNING_ROW])
    assert (target.beginning, target.digest()) == (8, source.digest())
    for table in (source, target):
        table.add(9, change(9))
    assert revisions(target) == [9] and target.digest() == source.digest()


def test_rows_are_sorted_after_a_restart() -> None:
    """The cursor of a moving shard means the same at every replica of its source."""
    running, restarted = History(), History()
    running.start(0)
    for revision in range(1, 13):
        running.add(revision, change(revision))
    rows = [*running.take_changes().items()]
    for name, value in rows[::-1]:
        restarted.load({name: value})
    assert restarted.names() == running.names() == sorted(running.names())


def ready(**changes: Any) -> tuple[Configurations, dict[int, Group]]:
    """Group 1 keeps the changes of shard 0 from revision 3 on, which has none."""
    configurations, groups = serving_both(settings=machine_settings(**changes))
    groups[1].apply(KeepHistory((0,)))
    return configurations, groups


def write(group: Group, sequence: int, *steps: Step) -> None:
    group.write(Operation("t", TAG, TRANSACTIONS.encode(Transaction((), steps)), 1, sequence, sequence))


def watch(
    group: Group, position: ShardPosition, start: str = "", end: str | None = None, caller: str = ""
) -> ChangesPage:
    page = group.machine.query(ReadChanges((position,), start, end, caller))
    assert isinstance(page, ChangesPage)
    return page


def told(page: ChangesPage) -> list[tuple[int, str, object, object]]:
    return [
        (each.revision, each.key.removeprefix(TAG), each.new and each.new.value, each.old and each.old.value)
        for each in page.changes
    ]


def test_a_watch_returns_every_change_once_wherever_the_shard_is() -> None:
    configurations, groups = ready()
    group = groups[1]
    (position,) = watch(group, ShardPosition(0, FROM_NOW_ON)).positions
    assert position == ShardPosition(0, 4)
    write(group, 2, Step("p", TAG + "b", "1"), Step("p", TAG + "a", "2"))
    group.checkpoint()
    write(group, 3, Step("d", TAG + "a"), Step("p", TAG + "c", "gone"), Step("d", TAG + "c"))
    group.restart()
    expected = [(4, "a", "2", None), (4, "b", "1", None), (5, "a", None, "2")]
    page = watch(group, position)
    assert (told(page), page.positions, page.revisions) == (expected, (ShardPosition(0, 6),), (5,))
    assert told(watch(group, ShardPosition(0, 4, TAG + "a"))) == expected[1:]
    assert told(watch(group, position, TAG + "b", TAG + "c")) == expected[1:2]
    configurations.assign(2, 1)
    settle(groups, configurations)
    assert watch(group, position).missing == (0,)
    write(groups[2], 4, Step("p", TAG + "a", "3"))
    groups[2].checkpoint()
    groups[2].restart()
    assert told(watch(groups[2], position)) == [*expected, (6, "a", "3", None)]


@pytest.mark.parametrize("chunks", range(4))
def test_a_history_whose_last_revision_was_dropped_continues_after_a_restart_and_a_move(chunks: int) -> None:
    """The source drops it after some chunks. Without a row for that, the destination would see no gap."""
    configurations, groups = ready()
    source, destination = groups[1], groups[2]
    for sequence in (2, 3, 4):
        write(source, sequence, Step("p", TAG, 80 * "v"))
    source.checkpoint()
    configurations.assign(2, 1)
    for group in (source, destination):
        group.configure(configurations.newest)
    for _ in range(chunks):
        carry_out(groups, destination, destination.machine.tasks()[0], configurations)
    kept = source.machine.shards_with_history()[0]
    kept.limit_common_part(0)
    finish(kept.reduce_to(0))
    source.checkpoint()
    source.restart()
    settle(groups, configurations)
    write(destination, 5, Step("p", TAG, "w"))
    assert watch(destination, ShardPosition(0, 6)).lost == (0,)
    assert told(watch(destination, ShardPosition(0, 7))) == [(7, "", "w", 80 * "v")]


def test_rows_contain_text_as_earlier_releases_read_it() -> None:
    table = History()
    table.start(0)
    table.add(1, (ChangedKey("k", make_record("é", 1, 1, 2), 0, make_record("ü", 1, 1, 1), 0),))
    expected = Codec(tuple[ChangedKey, ...]).encode((ChangedKey("k", "1 1 2\né", 0, "1 1 1\nü", 0),))
    assert table.row_value(row_name(1)) == table.take_changes()[row_name(1)] == expected


def test_several_ranges_can_be_watched_together() -> None:
    group = ready()[1][1]
    write(group, 2, *[Step("p", TAG + key, "1") for key in "abcde"])
    ranges = ((f"{TAG}b", f"{TAG}c"), (f"{TAG}d", f"{TAG}e"))
    page = group.machine.query(ReadChanges((ShardPosition(0, 4),), f"{TAG}b", f"{TAG}e", ranges=ranges))
    assert isinstance(page, ChangesPage)
    assert [key for _, key, *_ in told(page)] == ["b", "d"]
    assert page.positions == (ShardPosition(0, 5),)


def test_changed_keys() -> None:
    configurations, groups = ready()
    group = groups[1].machine
    write(groups[1], 2, Step("p", TAG + "b", "1"), Step("p", TAG + "a", "2"))
    write(groups[1], 3, Step("p", TAG + "c", "1"))
    assert [*group.changed_keys(0, 3)] == [TAG + "a", TAG + "b", TAG + "c"]
    assert ([*group.changed_keys(0, 4)], [*group.changed_keys(0, 5)]) == ([TAG + "c"], [])
    assert group.changed_keys(0, 0) is None, "the history begins later"
    configurations.assign(2, 1)
    settle(groups, configurations)
    assert group.changed_keys(0, 4) is None, "another group serves the shard"


def test_what_is_not_kept_is_called_lost() -> None:
    group = ready()[1][1]
    write(group, 2, Step("p", TAG, "1"))
    assert watch(group, ShardPosition(0, 2)).lost == (0,)
    group.apply(KeepHistory((0,), is_kept=False))
    assert watch(group, ShardPosition(0, 4)).lost == (0,)
    group.apply(KeepHistory((0,)))
    assert watch(group, ShardPosition(0, 4)).lost == (0,)
    assert watch(group, ShardPosition(0, 5)).lost == ()


def test_a_member_that_is_behind_does_not_move_a_position_back() -> None:
    """Else the changes of that revision would be returned again by the next leader."""
    group = ready()[1][1]
    ahead = ShardPosition(0, 10, "k")
    assert watch(group, ahead).positions == (ahead,)


def test_changes_of_keys_that_the_caller_may_not_read_are_left_out() -> None:
    group = ready()[1][1]
    group.apply(AdoptUsers("cluster-a", Users(1, (User("bob", reads=(TAG + "b",)),))))
    write(group, 2, Step("p", TAG + "a", "1"), Step("p", TAG + "b", "2"))
    page = watch(group, ShardPosition(0, 4), caller="user:bob")
    assert (told(page), page.positions) == ([(4, "b", "2", None)], (ShardPosition(0, 5),))


@pytest.mark.parametrize("seed", range(5))
def test_pages_are_limited_and_complete(seed: int) -> None:
    random, group = Random(seed), ready(page_bytes=30)[1][1]
    for sequence in range(2, 30):
        write(group, sequence, *[Step("p", f"{TAG}{int(random.random() * 9)}", "x" * 9) for _ in range(4)])
    kept = group.machine.shard_table.serving[0].contents.keys.history
    expected = [(revision, change.key) for revision, change in kept.after(3, "")]
    position, found = ShardPosition(0, 3), []
    while (page := watch(group, position)).changes:
        found += [(change.revision, change.key) for change in page.changes]
        assert len(page.changes) < 4
        (position,) = page.positions
    assert found == expected != []


def test_the_digest_changes_nothing() -> None:
    """While a shard arrives, its source can have dropped some changes, and drop others."""
    source, asked, other = History(), History(), History()
    source.start(69)
    for revision in range(70, 82):
        source.add(revision, change(revision))
    rows = {name: source.row_value(name) for name in source.names() if name != row_name(77)}
    for table in (asked, other):
        table.install(rows)
    assert asked.digest()
    for table in (asked, other):
        table.install({row_name(revision): None for revision in range(78, 82)})
    assert asked.names() == other.names() != [] and asked.digest() == other.digest()
