"""The changes that a client receives are compared with all that were made."""

from collections.abc import Callable

import pytest

from twisted_kv.client.coordination.watched_changes import Change
from twisted_kv.simulation.checkers.reference_model import ReferenceModel
from twisted_kv.simulation.checkers.watched_changes import WatchedChanges

MARK = Change("", None, 0, None, True)


class Store:
    """The model of one shard. Each write returns the change that a watch must return."""

    def __init__(self) -> None:
        self.model = ReferenceModel(lambda checker, text: None)
        self.keys = self.model._shard(0).keys
        self.put("old", "0")
        self.watched = WatchedChanges(self.model, 1, "")
        self.watched.begin()
        self.watched.started()

    def put(self, key: str, value: str | None) -> Change:
        before = self.keys.entry(key)
        self.keys.execute("p" if value is not None else "d", key, value, 100)
        return Change(key, value, self.keys.revision, before and before.value)

    def present(self, key: str) -> Change:
        entry = self.keys.entry(key)
        assert entry is not None
        return Change(key, entry.value, entry.revision, None, True)


def test_all_changes_in_order_are_right() -> None:
    store = Store()
    for change in [store.put("a", "1"), store.put("old", "1"), store.put("a", None), store.put("a", "2")]:
        assert store.watched.missing() != ""
        store.watched.add(change)
    assert (store.watched.violations, store.watched.missing()) == ([], "")


@pytest.mark.parametrize(
    ("alter", "text"),
    [
        (lambda changes: [*changes[:2], changes[3]], "follows revision"),
        (lambda changes: [changes[0], *changes], "follows revision"),
        (lambda changes: changes[1:], "comes without revision"),
        (lambda changes: [changes[1], changes[0]], "comes after"),
        (lambda changes: [Change("a", "9", 3)], "has other values"),
        (lambda changes: [Change("a", "1", 99)], "never committed"),
        (lambda changes: [Change("old", "0", 2)], "older than the watch"),
        (lambda changes: [changes[0], MARK], "no server has lost changes"),
        (lambda changes: [Change("a", "1", 3, None, True)], "not after the beginning of the state"),
    ],
)
def test_what_is_wrong_is_found(alter: Callable[[list[Change]], list[Change]], text: str) -> None:
    store = Store()
    first, second = store.put("a", "1"), store.put("b", "1")
    changes = [first, second, store.put("a", "2"), store.put("a", "3")]
    for change in alter(changes):
        store.watched.add(change)
    assert text in " ".join(store.watched.violations)


def test_after_lost_changes_the_present_state_counts() -> None:
    store = Store()
    store.put("a", "1")
    replayed = [store.put("gone", "1"), store.put("gone", None)]
    store.put("a", "2")
    store.model.lost_changes += 1
    for change in (MARK, store.present("a")):
        store.watched.add(change)
    assert "old" in store.watched.missing()
    store.watched.add(store.present("old"))
    assert store.watched.missing() == ""
    for change in (*replayed, store.put("a", "3")):
        store.watched.add(change)
    assert (store.watched.violations, store.watched.missing()) == ([], "")
    store.put("a", "4")
    store.watched.add(store.put("a", "5"))
    assert "follows revision" in store.watched.violations[0]


def test_a_state_that_never_existed_is_found() -> None:
    store = Store()
    store.watched.begin_with_state()
    store.watched.add(MARK)
    store.watched.add(Change("a", "1", 7, None, True))
    assert "was never the state" in store.watched.violations[0]


def test_only_a_change_of_a_long_command_may_come_before_the_model_has_it() -> None:
    store = Store()
    change = Change("a", "1", store.keys.revision + 1)
    assert not store.watched.is_early(change)
    store.model.early_revisions.add((0, change.revision))
    assert store.watched.is_early(change) and not store.watched.is_early(store.put("a", "1"))


@pytest.mark.parametrize(
    ("stored_before_start", "skipped", "is_valid"), [(True, 1, True), (True, 2, False), (False, 1, False)]
)
def test_a_watch_may_skip_only_what_a_long_command_stored_before_it_started(stored_before_start, skipped, is_valid):
    store = Store()
    store.watched.begin()
    if not stored_before_start:
        store.watched.started()
    store.model.early_revisions.add((0, store.keys.revision + 1))
    store.watched.started()
    changes = [store.put("a", value) for value in "123"]
    store.watched.add(changes[skipped])
    assert (store.watched.violations == []) == is_valid
