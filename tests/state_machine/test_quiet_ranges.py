"""Watches of the same range share the search through the history."""

from random import Random

from twisted_kv.state_machine.keys.history import ChangedKey, History


def add(history, key):
    history.add(history.last + 1, (ChangedKey(key, "v", 0, None, 0),))


def test_a_second_watch_skips_the_revisions_without_its_keys():
    history = History()
    history.start(0)
    for _ in range(100):
        add(history, "other")
    assert len([*history.after_in_range(1, "", "a", "b")]) == 100
    add(history, "a")
    assert [revision for revision, _ in history.after_in_range(30, "", "a", "b")] == [101]


def test_no_change_in_the_range_is_skipped():
    random, history = Random(1), History()
    history.start(0)
    for _ in range(200):
        add(history, random.choice("abc" + 20 * "z"))
        for start in "abc":
            position = random.randint(max(1, history.last - 30), history.last + 2), random.choice(["", "", "b"])
            found = [each for each in history.after_in_range(*position, start, start + "0") if each[1].key == start]
            assert found == [each for each in history.after(*position) if each[1].key == start]
