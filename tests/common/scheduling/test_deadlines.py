import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.task import Clock

from twisted_kv.common.scheduling.deadlines import Deadlines


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def late():
    return []


@pytest.fixture
def deadlines(clock, late):
    return Deadlines(clock, late.append)


def test_each_item_expires_at_its_own_deadline(clock, late, deadlines):
    for name, due in (("b", 2.0), ("a", 1.0), ("c", 3.0)):
        deadlines.add(name, due)
    expired_after = []
    for _ in range(6):
        clock.advance(0.5)
        expired_after.append("".join(late))
    assert expired_after == ["", "a", "a", "ab", "ab", "abc"]
    assert clock.getDelayedCalls() == []


def test_a_removed_item_does_not_expire(clock, late, deadlines):
    deadlines.add("a", 1.0)
    assert deadlines.drop("a") and not deadlines.drop("a")
    clock.advance(1.0)
    assert late == [] and deadlines.waiting == {}


def test_all_items_share_one_timer(clock, deadlines):
    for number in range(100):
        deadlines.add(number, 10.0 - number / 100)
        deadlines.drop(number)
        assert len(clock.getDelayedCalls()) == 1


def test_items_can_change_while_others_expire(clock):
    """Adding an item delays no earlier deadline, and a removed item does not expire."""
    late = []

    def expired(name):
        late.append(name)
        if name == "a":
            deadlines.drop("b")
            deadlines.add("z", 9.0)

    deadlines = Deadlines(clock, expired)
    for name, due in (("a", 1.0), ("b", 1.0), ("c", 2.0)):
        deadlines.add(name, due)
    clock.pump([1.0, 1.0])
    assert late == ["a", "c"]


def test_stop_cancels_the_timer_until_the_next_item(clock, late, deadlines):
    deadlines.add("a", 1.0)
    deadlines.stop()
    assert clock.getDelayedCalls() == []
    clock.advance(2.0)
    assert late == [] and deadlines.waiting == {"a": 1.0}
    deadlines.add("b", 3.0)
    clock.advance(1.0)
    assert late == ["a", "b"]


def test_an_expiry_does_not_look_at_the_other_items(clock, late, deadlines):
    class Counted(float):
        comparisons = 0

        def __le__(self, other):
            Counted.comparisons += 1
            return float(self) <= other

    for number in range(500):
        deadlines.add(number, Counted(number))
    for number in range(500, 1000):
        clock.advance(1)
        deadlines.add(number, Counted(number))
    clock.pump([1] * 500)
    assert late == [*range(1000)] and Counted.comparisons < 5000


@given(st.lists(st.tuples(st.sampled_from(["add", "add", "drop", "wait"]), st.integers(0, 5), st.integers(1, 9))))
def test_each_item_expires_at_its_last_deadline(steps):
    clock, late, expected = Clock(), [], {}
    deadlines = Deadlines(clock, late.append)
    for action, item, seconds in [*steps, ("wait", 0, 9)]:
        if action == "add":
            expected[item] = clock.seconds() + seconds
            deadlines.add(item, expected[item])
        elif action == "drop":
            assert deadlines.drop(item) == (expected.pop(item, None) is not None)
        else:
            clock.advance(seconds)
        assert sorted(late) == sorted(item for item, deadline in expected.items() if deadline <= clock.seconds())
        while late:
            del expected[late.pop()]
