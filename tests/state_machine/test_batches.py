"""ExchangeBatch, CommitBatch and ResolveBatch in the state machine. test_batch_votes.py covers the votes."""

import pytest

from tests.state_machine.batching_groups import ANN, BOB, EVE, Store, appends, result_of, steps
from tests.state_machine.committing_groups import ABORT
from tests.state_machine.scripted_groups import CLUSTER, opened
from twisted_kv.errors import GroupFull, QuotaExceeded, by_name
from twisted_kv.state_machine.batch_commands import (
    NO_TOKEN,
    BatchedTransaction,
    CommitBatch,
    ExchangeBatch,
    Finish,
    ResolveBatch,
)
from twisted_kv.state_machine.commands import (
    LOCKED,
    UNDECIDED,
    AdoptUsers,
    CloseSessions,
    Done,
    Expired,
    Open,
    SetFull,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import CommitSteps, LockedPart, LockPart
from twisted_kv.state_machine.keys.lock_table import LockTable
from twisted_kv.state_machine.quotas import Exhausted, Quota, SetQuotaUsage
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step
from twisted_kv.state_machine.users import User, Users

TO_ALL = appends("+", ANN, BOB, EVE)
UNCHANGED, CHANGED = ["v"] * 3, ["v+"] * 3


@pytest.fixture
def store():
    return Store()


def is_value(key, text):
    return Condition(key, "value", "=", text=text)


def release(batch):
    batch.finish(Finish(batch.id, ((1, NO_TOKEN), (2, NO_TOKEN)), {}))


# ── deciding ───────────────────────────────────────────────────────────────────────────────────────


def test_the_coordinating_group_executes_in_the_commit_and_the_others_in_the_finish(store):
    batch = store.batch(appends("1", ANN, BOB), appends("2", BOB, ANN, EVE)).vote_everywhere()
    assert store.values() == ["v", LOCKED, LOCKED]
    assert [type(outcome) for outcome in batch.commit()] == [Done, Done]
    assert store.values() == ["v12", LOCKED, LOCKED]
    batch.finish()
    assert store.values() == ["v12", "v12", "v2"] and not store.has_locks


def test_the_results_of_all_groups_are_in_the_order_of_the_steps(store):
    counts = steps(*[Step("i", key + "n", str(amount)) for amount, key in enumerate((EVE, ANN, BOB, EVE, ANN), 1)])
    assert [*map(result_of, store.batch(counts, counts).run())] == [
        (True, ("1", "2", "3", "5", "7")),
        (True, ("6", "9", "6", "10", "14")),
    ]


def test_a_wrong_assumption_leaves_only_the_dependent_transactions_undecided(store):
    guessed = steps(Step("a", BOB, "1"), when=[is_value(ANN, "other")])
    first, dependent, independent = store.batch(guessed, appends("2", ANN, BOB), appends("3", ANN, EVE)).run()
    assert (result_of(first), dependent, type(independent)) == ((False, ()), None, Done)
    assert store.values() == ["v3", "v", "v3"]


def test_an_invalid_vote_confirms_nothing_although_its_branch_is_taken(store):
    fails = is_value(ANN, "other")
    first = steps(Step("a", BOB, "1"), when=[fails])
    second = steps(Step("a", BOB, "2"), when=[fails, is_value(BOB, "v")])
    outcomes = store.batch(first, second, steps(Step("h", BOB, "3"), Step("a", ANN, "3"))).run()
    assert [type(outcome) for outcome in outcomes[:2]] == [Done, Done] and outcomes[2] is None


@pytest.mark.parametrize(
    ("value", "other_key", "is_decided"), [("v", BOB, False), ("other", BOB, True), ("other", EVE, False)]
)
def test_without_a_groups_vote_only_otherwise_is_possible_if_it_has_no_steps_there(store, value, other_key, is_decided):
    when = [is_value(BOB, value), is_value(EVE, "v")]
    batch = store.batch(steps(Step("a", ANN, "+"), when=when, otherwise=[Step("a", other_key, "-")]))
    batch.vote(2)
    assert (batch.commit() != [None]) == is_decided
    batch.finish()
    assert store.values() == ["v", "v-" if is_decided else "v", "v"]


@pytest.mark.parametrize("refusing", [ANN, BOB])
def test_a_refused_step_changes_no_shard_and_is_the_stored_result(store, refusing):
    refused = store.operation(steps(*TO_ALL.then, Step("i", refusing, "1")))
    outcome, later = store.batch(refused, appends("!", ANN, BOB)).run()
    assert refusing in outcome.text and store.batch(refused).run() == [outcome]
    assert (later is None) == (refusing == ANN), "only the group that refuses can predict it"
    assert store.values() == (UNCHANGED if later is None else ["v!", "v!", "v"])


def test_a_batch_without_steps_to_execute_stores_no_decision(store):
    batch = store.batch(steps(when=[is_value(BOB, "v")])).vote_everywhere()
    assert result_of(batch.commit()[0]) == (True, ()) and not batch.home.machine.cross_shard.coordinated()


# ── exactly once ───────────────────────────────────────────────────────────────────────────────────


def test_a_retry_in_another_batch_or_position_gets_the_stored_result(store):
    operation = store.operation(TO_ALL)
    first, repeated = store.batch(operation, operation).run()
    assert store.batch(operation, TO_ALL).run() == [first, None] and repeated == first
    assert store.owner(ANN).machine.cross_shard.read_decision((0, 1, operation.sequence), "") == first
    assert store.values() == CHANGED


def test_a_retry_by_stepwise_commit_gets_the_stored_result(store):
    operation = store.operation(TO_ALL)
    assert store.batch(operation).run() == [*store.owner(ANN).write(operation)]


def test_a_transaction_that_has_begun_stepwise_commit_is_skipped(store):
    batch = store.batch(TO_ALL)
    id_, batches = (0, 1, batch.operations[0].sequence), batch.home.machine.batches
    assert batches.is_new(id_, "") and not batches.is_new(id_, "user:ann")
    assert batch.home.write(*batch.operations) == (UNDECIDED,) and not batches.is_new(id_, "")
    assert batch.run() == [UNDECIDED] and store.values() == UNCHANGED


@pytest.mark.parametrize("is_first", [True, False])
def test_an_abort_is_the_result_only_if_it_is_logged_first(store, is_first):
    batch = store.batch(TO_ALL)
    abort = CommitBatch(candidates=(BatchedTransaction(0, batch.operations[0], "", ABORT),))
    if is_first:
        batch.home.apply(abort)
    outcomes = batch.run()
    assert batch.home.apply(abort).outcomes == outcomes and (outcomes == [ABORT]) == is_first
    assert store.values() == (UNCHANGED if is_first else CHANGED)


def test_a_transaction_of_a_closed_session_has_no_effect(store):
    store.owner(ANN).apply(CloseSessions(((0, 1),)))
    assert store.batch(TO_ALL).run() == [Expired()] and store.values() == UNCHANGED


def test_a_late_exchange_and_finish_do_not_write_twice(store):
    batch = store.batch(TO_ALL)
    batch.run()
    batch.lock(2)
    assert store.get(BOB) == LOCKED
    batch.finish()
    assert store.values() == CHANGED and not store.has_locks


def test_a_repeated_exchange_keeps_the_first_lock_and_gets_no_vote_there(store):
    batch = store.batch(appends("1", BOB), appends("2", BOB + "2"))
    batch.lock(2, [0])
    assert batch.vote(2) == {} and batch.answers[2].tokens == ((1, NO_TOKEN),)
    assert (store.get(BOB), store.get(BOB + "2")) == (LOCKED, None)
    assert batch.commit() == [None, None]
    batch.finish()
    assert store.get(BOB) == "v" and not store.has_locks


def test_no_token_does_not_match_the_lock_of_a_shard_that_was_never_written():
    assert opened().keys.revision > NO_TOKEN


# ── the fence ──────────────────────────────────────────────────────────────────────────────────────


def test_a_batch_that_was_resolved_cannot_commit_but_the_next_one_can(store):
    batch = store.batch(TO_ALL).vote_everywhere()
    assert batch.resolve() == Finish(batch.id, (), {})
    release(batch)
    assert batch.commit() == [None] and store.values() == UNCHANGED
    following = store.batch(*batch.operations).vote_everywhere()
    batch.resolve()
    assert type(following.commit()[0]) is Done, "a repeated ResolveBatch does not raise the fence again"


def test_the_fence_moves_away_and_back_and_survives_restarts(store):
    batch = store.batch(TO_ALL).vote_everywhere()
    store.assign(2, 2, 3)
    assert type(batch.home.apply(ResolveBatch(batch.id))[0]) is WrongGroup
    batch.resolve()
    store.restart()
    store.assign(1, 2, 3)
    store.restart()
    assert batch.commit() == [None] and store.get(ANN) == "v"
    assert batch.home.machine.status().open_transactions == 0


def test_votes_are_invalid_in_a_group_that_has_lost_the_home_shard():
    store = Store(1, 2, 1)
    batch = store.batch(TO_ALL, store.operation(appends("+", EVE, BOB), EVE))
    batch.vote(2, batch.lock(2, [1]))
    store.assign(3, 2, 1)
    moved, other = batch.commit()
    assert type(moved) is WrongGroup and other is None and store.get(EVE) == "v"


def test_a_decision_is_kept_until_it_is_forgotten(store):
    batch = store.batch(TO_ALL).vote_everywhere()
    batch.commit()
    assert batch.resolve() == batch.decision and batch.home.machine.batches.fence_of(0) == 0
    batch.finish()
    batch.home.apply(CommitBatch(forgotten=(batch.id,)))
    assert not batch.home.machine.cross_shard.coordinated()


# ── locks ──────────────────────────────────────────────────────────────────────────────────────────


def test_a_part_locks_all_its_keys_or_none_and_does_not_stop_the_others():
    store = Store(1, 2, 2)
    store.batch(appends("0", EVE)).lock(2)
    locked = store.batch(appends("1", BOB, EVE), appends("2", BOB + "2")).lock(2)
    assert locked.blocked == {0} and [part.position for part, _ in locked.parts] == [1]
    assert (store.get(BOB), store.get(BOB + "2")) == ("v", LOCKED)


def test_batches_share_the_keys_that_they_only_read(store):
    reads = steps(Step("a", ANN, "+"), when=[is_value(BOB, "v")])
    assert [*store.batch(reads).vote(2)] == [*store.batch(reads).vote(2)] == [0]
    assert store.get(BOB) == "v" and store.write(Step("d", BOB)) == LOCKED
    assert store.batch(appends("+", BOB)).lock(2).blocked == {0}


def test_batches_and_stepwise_commit_exclude_each_other(store):
    def lock_stepwise(key):
        step = LockPart((0, 1, 99), TRANSACTIONS.encode(appends("!", key)), "")
        return store.owner(key).apply(CommitSteps((step,)))[0]

    assert lock_stepwise(ANN) == lock_stepwise(BOB) == Done()
    batch = store.batch(appends("+", ANN, EVE), appends("+", BOB)).vote_everywhere()
    assert lock_stepwise(EVE) == LOCKED
    assert batch.commit() == [None, None]


def test_one_exchange_finishes_a_batch_and_locks_the_same_keys_for_the_next(store):
    first = store.batch(appends("1", BOB)).vote_everywhere()
    first.commit()
    second = store.batch(steps(Step("a", BOB, "2"), when=[is_value(BOB, "v1")]))
    locked = store.groups[2].apply(ExchangeBatch((first.decision,), second.id, tuple(second.parts[2])))
    assert second.vote(2, locked)[0].holds


def test_the_lock_of_a_range_covers_keys_that_do_not_exist(store):
    batch = store.batch(steps(Step("d", BOB, end=BOB + "5"))).vote_everywhere()
    assert store.write(Step("p", BOB + "1", "")) == LOCKED and type(store.write(Step("p", BOB + "5", ""))) is Done
    assert result_of(batch.commit()[0]) == (True, (1,))
    batch.finish()
    assert (store.get(BOB), store.get(BOB + "5")) == (None, "")


@pytest.mark.parametrize(("last", "value"), [(Step("a", BOB, "2"), None), (Step("p", BOB, "2"), "2")])
def test_a_locked_key_expires_after_all_parts_unless_one_has_replaced_it(store, last, value):
    store.write(Step("p", BOB, "v", ttl_ms=100))
    store.pass_time(BOB, 1)
    batch = store.batch(appends("1", BOB), steps(last)).vote_everywhere()
    store.pass_time(BOB, 1000)
    assert None not in batch.commit()
    batch.finish()
    assert store.get(BOB) == value


@pytest.mark.parametrize("is_attached", [False, True])
def test_the_lease_of_a_locked_key_ends_only_after_the_finish(store, is_attached):
    leased = Step("p", BOB, "leased", lease=5)
    store.change_lease(BOB, "grant")
    if is_attached:
        store.write(leased)
    batch = store.batch(appends("+", BOB + "2"), appends("+", BOB) if is_attached else steps(leased)).vote_everywhere()
    assert (store.change_lease(BOB, "renew"), store.change_lease(BOB, "revoke")) == (Done(100), LOCKED)
    store.pass_time(BOB, 1)
    store.pass_time(BOB, 1000)
    assert [type(outcome) for outcome in batch.commit()] == [Done, Done]
    batch.finish()
    assert (store.get(BOB), store.get(BOB + "2"), store.change_lease(BOB, "renew")) == (None, "+", Done(None))


def test_a_backup_notices_the_locks_and_the_commit_of_a_batch(store):
    """A pause can end early. A backup is then consistent only if these counts are unchanged."""

    def counts():
        return [group.machine.cross_shard.locked for group in store.groups.values()]

    batch = store.batch(appends("+", ANN, BOB)).vote_everywhere()
    assert counts() == [0, 1, 0]
    batch.commit()
    assert counts() == [1, 1, 0]


# ── limits and permissions ─────────────────────────────────────────────────────────────────────────


def fill(group):
    group.apply(SetFull(group.gid, 1 << 30))


def exhaust_quota(group):
    group.apply(AdoptUsers(CLUSTER, Users(1, quotas=(Quota("all", ("{",), 1000),))))
    [id_] = group.machine.quotas.by_id
    group.apply(SetQuotaUsage(group.gid, (Exhausted(id_, 1000),)))


@pytest.mark.parametrize(("limit", "error"), [(fill, GroupFull), (exhaust_quota, QuotaExceeded)])
@pytest.mark.parametrize("key", [ANN, BOB])
def test_a_group_at_its_limit_refuses_growth_but_not_deletions(store, limit, error, key):
    limit(store.owner(key))
    refused, deleted = store.batch(appends("+", ANN, BOB), steps(Step("d", key))).run()
    assert type(by_name(refused.error, refused.text)) is error and result_of(deleted) == (True, (True,))
    assert store.values() == [None if each == key else "v" for each in (ANN, BOB, EVE)]


def test_growth_is_measured_from_the_value_that_earlier_parts_leave(store):
    fill(store.owner(BOB))
    emptied, refilled = store.batch(steps(Step("p", BOB, "")), steps(Step("p", BOB, "v"))).run()
    assert type(emptied) is Done and refilled.error == "Unavailable" and store.get(BOB) == ""


def test_a_group_that_becomes_full_after_its_vote_still_finishes(store):
    batch = store.batch(TO_ALL).vote_everywhere()
    fill(store.owner(BOB))
    batch.commit()
    batch.finish()
    assert store.values() == CHANGED


def test_the_commit_checks_the_permissions_for_all_keys(store):
    home = store.owner(ANN)
    home.apply(AdoptUsers(CLUSTER, Users(1, (User("ann", reads=(ANN, EVE), writes=(ANN, EVE)),))))
    session = home.apply(Open((0,), b"a" * 16, caller="user:ann"))[0].value
    denied, allowed = (store.operation(appends("+", ANN, key), session=session) for key in (BOB, EVE))
    outcomes = store.batch(denied, allowed, TO_ALL, caller="user:ann").run()
    assert outcomes[0].error == "NotAuthorized" and type(outcomes[1]) is Done
    assert outcomes[2] == Expired(), "the session belongs to another caller"
    assert store.values() == ["v+", "v", "v+"]


def test_a_part_cannot_use_the_lease_of_another_caller(store):
    store.change_lease(BOB, "grant")
    leased = steps(Step("p", BOB, "leased", lease=5))
    assert store.batch(leased, caller="user:ann").vote(2)[0].then.refusal.error == "LeaseLost"


# ── moves and restarts ─────────────────────────────────────────────────────────────────────────────


def test_locks_and_decisions_move_with_their_shards_and_survive_restarts(store):
    batch = store.batch(TO_ALL, appends("!", BOB)).vote_everywhere()
    batch.commit()
    store.restart()
    store.assign(2, 3, 1)
    store.restart()
    assert store.values() == ["v+", LOCKED, LOCKED] and batch.resolve() == batch.decision
    assert store.groups[2].apply(ExchangeBatch((batch.decision,))).missing.keys() == {1, 2}
    batch.finish()
    assert store.values() == ["v+", "v+!", "v+"]


def test_a_part_is_not_locked_if_one_of_its_shards_has_left():
    store = Store(1, 2, 2)
    batch = store.batch(appends("1", BOB, EVE), appends("2", BOB + "2"))
    store.assign(1, 2, 3)
    locked = batch.lock(2)
    assert (locked.moving, [*locked.missing], [*locked.tokens]) == ([0], [2], [1]) and store.get(BOB) == "v"


@pytest.mark.parametrize("has_voted", [True, False])
def test_a_shard_that_has_moved_to_the_coordinating_group_is_written_once(store, has_voted):
    batch = store.batch(appends("+", ANN, BOB))
    if has_voted:
        batch.vote(2)
    store.assign(1, 1, 3)
    assert type(batch.commit()[0]) is Done
    batch.finish()
    assert store.values() == ["v+", "v+", "v"]


def test_a_transaction_stays_undecided_if_a_shard_of_the_coordinating_group_has_left():
    store = Store(1, 2, 1)
    batch = store.batch(TO_ALL).vote_everywhere()
    store.assign(1, 2, 3)
    assert batch.commit() == [None] and store.get(ANN) == "v"


def test_a_shard_reports_rows_that_an_older_group_cannot_read(store):
    def has_rows():
        return [store.groups[shard + 1].machine.has_batch_rows(shard, 1) for shard in range(3)]

    batch = store.batch(appends("+", BOB)).vote_everywhere()
    assert has_rows() == [False, True, False]
    batch.resolve()
    release(batch)
    assert has_rows() == [True, False, False]


def test_the_lock_row_of_stepwise_commit_is_encoded_as_in_version_0_5():
    locks, part = LockTable(), TRANSACTIONS.encode(appends("+", "k"))
    locks.set((0, 1, 2), LockedPart(7, part, "user:ann", (5,)))
    released = "016d6a3de59407c41a01779f41a29390919da161a16ba12bc00000c0c2c0c0c2c2c090a8757365723a616e6e9105"
    assert locks.row_value("0.1.2").hex() == released
