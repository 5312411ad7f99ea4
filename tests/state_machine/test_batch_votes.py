"""Which parts of a batch get a vote, and which earlier parts each vote depends on."""

import pytest

from tests.state_machine.batching_groups import BOB, EVE, Store, appends, steps
from twisted_kv.state_machine.batch_commands import NO_TOKEN, ExchangeBatch, Finish
from twisted_kv.state_machine.transactions import Condition, Step

OTHER, END = BOB + "2", BOB + "5"
PUT = Step("p", BOB, "1")
LEASED = Step("p", BOB, "1", lease=5)
DELETE_RANGE = Step("d", BOB, end=END)
NO_VOTE = None


@pytest.fixture
def store():
    return Store(1, 2, 2)


def alone(part):
    return steps(part) if type(part) is Step else steps(when=[part])


@pytest.mark.parametrize(
    ("first", "second", "after"),
    [
        (PUT, Step("a", OTHER, "+"), ()),
        (Step("g", BOB), PUT, ()),
        (Step("g", BOB, end=END), PUT, ()),
        (PUT, Step("i", BOB, "1"), (0,)),
        (PUT, Condition(BOB, "value", "=", text="1"), (0,)),
        (PUT, Condition(BOB, "version", "=", 2), (0,)),
        # The revision at which the first part writes is not known yet.
        (PUT, Step("g", BOB), NO_VOTE),
        (PUT, Step("d", BOB, tells_old=True), NO_VOTE),
        (PUT, Condition(BOB, "revision", "<", 99), NO_VOTE),
        (PUT, Condition(BOB, "created", "<", 99), NO_VOTE),
        (PUT, Condition(BOB, "revision", "=", 3), NO_VOTE),
        (PUT, Condition(BOB, "revision", "=", 2), (0,)),
        (PUT, Condition(BOB, "created", "=", 0), (0,)),
        # Ranges and leases are not simulated.
        (PUT, Step("g", BOB, end=END), NO_VOTE),
        (PUT, Condition(BOB, "count", "=", 1, end=END), NO_VOTE),
        (PUT, Step("g", OTHER, end=END), ()),
        (DELETE_RANGE, Step("a", OTHER, "+"), NO_VOTE),
        (DELETE_RANGE, Step("g", OTHER, end=BOB + "9"), NO_VOTE),
        (DELETE_RANGE, Step("a", END, "+"), ()),
        (PUT, Condition(BOB, "lease", "=", 0), NO_VOTE),
        (PUT, LEASED, NO_VOTE),
        (LEASED, Step("p", OTHER, "", lease=5), NO_VOTE),
        (LEASED, Step("a", BOB, "+"), (0,)),
    ],
)
def test_a_vote_follows_an_earlier_part_only_if_its_result_is_certain(store, first, second, after):
    store.change_lease(BOB, "grant")
    votes = store.batch(alone(first), alone(second)).vote(2)
    assert votes[0].after == () and (votes[1].after if 1 in votes else NO_VOTE) == after


def test_a_vote_names_the_last_writer_of_each_key(store):
    votes = store.batch(appends("1", BOB), appends("2", EVE), appends("3", BOB), appends("4", BOB, EVE)).vote(2)
    assert [vote.after for vote in votes.values()] == [(), (), (0,), (2, 1)]


@pytest.mark.parametrize(("value", "branch", "total"), [("v", "then", "11"), ("other", "otherwise", "21")])
def test_a_vote_assumes_the_branch_that_the_groups_own_conditions_suggest(store, value, branch, total):
    when = [Condition(BOB, "value", "=", text=value)]
    first = steps(Step("i", OTHER, "10"), when=when, otherwise=[Step("i", OTHER, "20")])
    votes = store.batch(first, steps(Step("i", OTHER, "1"))).vote(2)
    assert votes[0].assumed_branch == branch and votes[0].otherwise.results == ("20",)
    assert votes[1].then.results == (total,)


def test_a_vote_depends_on_a_writer_in_the_branch_that_is_not_assumed(store):
    assert store.batch(steps(otherwise=[PUT]), appends("+", BOB)).vote(2)[1].after == (0,)


def test_the_writes_before_a_refused_step_are_not_assumed(store):
    count = Step("i", OTHER, "1")
    votes = store.batch(steps(count, Step("i", BOB, "1")), steps(count)).vote(2)
    assert votes[0].assumed_branch == "abort" and (votes[1].after, votes[1].then.results) == ((0,), ("1",))


def test_a_part_without_a_vote_is_not_assumed(store):
    count = Step("i", OTHER, "1")
    votes = store.batch(steps(PUT), steps(Step("g", BOB), count), steps(count)).vote(2)
    assert [*votes] == [0, 2] and (votes[2].after, votes[2].then.results) == ((), ("1",))


def test_the_results_of_all_votes_share_a_size_limit(store):
    store.write(Step("p", BOB, "x" * 300), Step("p", OTHER, "x" * 600))
    batch = store.batch(*[steps(Step("g", key)) for key in (BOB, BOB, OTHER, EVE)])
    assert [*batch.vote(2, bytes_max=500)] == [0, 3] and batch.too_large == [2]


@pytest.mark.parametrize("event", ["released", "locked again", "moved"])
def test_a_part_gets_no_vote_once_one_of_its_locks_is_gone(store, event):
    batch = store.batch(appends("+", BOB, EVE), appends("+", OTHER))
    locked = batch.lock(2)
    if event == "moved":
        store.assign(1, 2, 3)
    else:
        batch.finish(Finish(batch.id, ((2, NO_TOKEN),), {}))
    if event == "locked again":
        store.write(Step("p", EVE, "new"))
        store.groups[2].apply(ExchangeBatch((), batch.id, tuple(store.batch(appends("+", EVE)).parts[2])))
    assert [*batch.vote(2, locked)] == [1]


def test_voting_changes_nothing(store):
    batch, machine = store.batch(steps(DELETE_RANGE), appends("+", EVE), appends("+", EVE)), store.groups[2].machine
    locked = batch.lock(2)
    before = machine.digest()
    assert len(batch.vote(2, locked)) == 3 and machine.digest() == before
