"""The rows of two-phase commit follow the states in group/cross_shard_transactions.py, also while their shards move.

The coordinator shard is shard 0 in group 1, with the key ANN. BOB is in shard 1 in group 2.
"""

from functools import partial
from itertools import count, product
from typing import get_args

import pytest

from tests.state_machine.committing_groups import ABORT, ID, OTHER_ID, TO_BOB, TO_BOTH, Store, operation
from tests.state_machine.group_examples import K0 as ANN
from tests.state_machine.group_examples import K1 as BOB
from tests.state_machine.scripted_groups import CLUSTER, key_in, put, put_steps, put_ttl
from tests.support.request_checks import check_transaction
from tests.support.settings import machine_settings
from twisted_kv.state_machine.commands import (
    LOCKED,
    UNDECIDED,
    AdoptUsers,
    CloseSessions,
    Done,
    ErrorOutcome,
    Expired,
    Open,
    Operation,
    ReadSteps,
    Scan,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import (
    VOTES,
    AskHome,
    Begun,
    BranchResults,
    CommitStep,
    CommitSteps,
    Conclude,
    Decide,
    Decided,
    FinishPart,
    Forget,
    LockPart,
    Vote,
)
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step, Transaction
from twisted_kv.state_machine.users import User, Users


@pytest.fixture
def store():
    return Store()


# ── the table of states ────────────────────────────────────────────────────────────────────────────

COORDINATOR_STATES = {type(None): "none", Begun: "open", Decided: "decided"}
COORDINATOR_TRANSITIONS = {
    ("none", Operation): "open",
    ("open", Decide): "decided",
    ("open", Conclude): "decided",
    ("decided", Forget): "none",
}
LOCK_TRANSITIONS = {("none", LockPart): "held", ("held", FinishPart): "none"}


def conclusion(token=7, holds=True, refusal=None):
    then = BranchResults(() if refusal else (None,), refusal)
    return Conclude(ID, (0,), (Vote(((1, token),), holds, then, BranchResults()),))


def event_of(kind, token=0):
    return {
        Operation: Write((operation(),)),
        LockPart: CommitSteps((LockPart(ID, TRANSACTIONS.encode(TO_BOB), ""),)),
        FinishPart: CommitSteps((FinishPart(ID, ((1, token),), "then"),)),
        Decide: CommitSteps((Decide(ID, ((1, token),), "then", b"result"),)),
        Conclude: CommitSteps((conclusion(token),)),
        Forget: CommitSteps((Forget(ID),)),
        AskHome: CommitSteps((AskHome(ID, 1, token),)),
    }[kind]


def test_the_table_of_states_is_complete():
    """Each event in each state: it has the effect in the table, or none. A new kind of step fails here."""
    events = (Operation, *get_args(CommitStep))
    for (steps, state), kind in product(enumerate(COORDINATOR_STATES.values()), events):
        store = Store()
        for earlier in (Operation, Decide)[:steps]:
            store.coordinator.apply(event_of(earlier))
        before = store.row
        store.coordinator.apply(event_of(kind))
        assert COORDINATOR_STATES[type(store.row)] == COORDINATOR_TRANSITIONS.get((state, kind), state)
        assert (store.row != before) == ((state, kind) in COORDINATOR_TRANSITIONS)
    for state, kind in product(("none", "held"), events):
        store = Store()
        if state == "held":
            store.lock()
        before = store.other.machine.digest()
        store.other.apply(event_of(kind, dict(store.tokens).get(1, 0)))
        assert ("held" if store.tokens else "none") == LOCK_TRANSITIONS.get((state, kind), state)
        assert (store.other.machine.digest() != before) == ((state, kind) in LOCK_TRANSITIONS)


def test_one_group_executes_a_transaction_as_one_entry(store):
    store.assign(1, 1)
    assert type(store.begin()) is Done and store.row is None
    assert store.coordinator.get(ANN) == store.coordinator.get(BOB) == Done("v+")


def test_a_decision_finishes_the_locks_of_its_group_and_names_the_others(store):
    store.begin()
    store.at_coordinator(LockPart(ID, TRANSACTIONS.encode(TO_BOTH.split({ANN: 0})[0]), ""))
    [own] = store.coordinator.machine.cross_shard.locks()
    store.at_coordinator(Decide(ID, ((own.shard, own.token), (1, 7)), "then", b"result"))
    assert store.coordinator.get(ANN) == Done("v+") and store.row == Decided(((1, 7),), "then")


@pytest.mark.parametrize(
    ("version", "vote", "value", "branch"),
    [
        (1, {}, "v+", "then"),
        (2, {}, "v-", "otherwise"),
        (1, {"holds": False}, "v-", "otherwise"),
        (1, {"refusal": ErrorOutcome("WrongType", "")}, "v", "abort"),
    ],
)
def test_a_conclusion_executes_the_branch_of_all_parts_once(store, version, vote, value, branch):
    store.begin(Transaction((Condition(ANN, "version", "=", version),), TO_BOTH.then, (Step("a", ANN, "-"),)))
    assert [store.at_coordinator(conclusion(**vote)) for _ in range(2)] == [Done(True), Done(False)]
    assert store.coordinator.get(ANN) == Done(value) and store.row == Decided(((1, 7),), branch)
    assert not store.coordinator.machine.cross_shard.has_locks


def test_a_conclusion_waits_for_a_lock(store):
    store.begin()
    store.at_coordinator(LockPart(OTHER_ID, TRANSACTIONS.encode(Transaction((), (Step("g", ANN),))), ""))
    assert store.at_coordinator(conclusion()) == LOCKED
    assert store.coordinator.get(ANN) == Done("v") and type(store.row) is Begun


def test_a_backup_notices_a_conclusion(store):
    store.begin()
    store.at_coordinator(conclusion())
    assert store.coordinator.machine.cross_shard.locked == 1


def test_a_leader_votes_only_while_it_has_the_lock(store):
    vote = partial(store.other.machine.cross_shard.vote, LockPart(ID, TRANSACTIONS.encode(TO_BOB), ""), TO_BOB, [1])
    assert finish(vote()) is None
    store.lock()
    assert VOTES.decode(finish(vote()).value).tokens == store.tokens
    store.finish()
    assert finish(vote()) is None


def test_a_refused_step_leaves_all_shards_unchanged(store):
    store.assign(1, 1)
    assert store.begin(Transaction((), (Step("a", ANN, "+"), Step("a", BOB, None, b"bytes")))).error == "WrongType"
    assert store.coordinator.get(ANN) == store.coordinator.get(BOB) == Done("v")


# ── exactly once ───────────────────────────────────────────────────────────────────────────────────


def test_a_retry_gets_the_stored_result(store):
    store.assign(1, 1)
    first = store.begin()
    store.assign(1, 2)
    assert store.begin() == first and store.row is None


def test_a_retry_waits_for_its_row_although_one_group_has_all_shards_now(store):
    assert store.begin() == UNDECIDED
    store.assign(1, 1)
    assert store.begin() == UNDECIDED
    assert store.coordinator.get(BOB) == Done("v")


def test_an_abort_is_stored_in_the_session(store):
    store.begin()
    store.at_coordinator(Decide(ID, (), "abort", refusal=ABORT))
    assert store.begin() == ABORT and store.row is None


def test_the_first_decision_wins(store):
    store.begin()
    assert store.at_coordinator(Decide(ID, ((1, 7),), "then", b"result")) == Done(True)
    assert store.at_coordinator(Decide(ID, ((1, 7),), "abort", refusal=ABORT)) == Done(False)
    assert store.begin() == Done(b"result") and store.at_coordinator(AskHome(ID, 1, 7)) == Done("then")


def test_a_transaction_is_decided_after_its_session_was_closed(store):
    store.begin()
    store.coordinator.apply(CloseSessions(((0, 1),)))
    assert store.at_coordinator(Decide(ID, ((1, 7),), "then", b"result")) == Done(True)
    assert store.begin() == Expired()


def test_a_late_lock_and_finish_do_not_write_twice(store):
    store.lock()
    finish = FinishPart(ID, store.tokens, "then")
    store.at_other(finish)
    store.lock()
    store.at_other(finish)
    assert store.at_coordinator(AskHome(ID, *store.tokens[0])) == Done("abort")
    store.finish("abort")
    assert store.other.get(BOB) == Done("v+")


def test_the_home_names_only_the_locks_of_its_decision(store):
    store.begin()
    assert store.at_coordinator(AskHome(ID, 1, 7)) == Done(None)
    store.at_coordinator(Decide(ID, ((1, 7),), "otherwise", b"result"))
    assert [store.at_coordinator(AskHome(ID, 1, token)) for token in (7, 8)] == [Done("otherwise"), Done("abort")]
    assert type(store.at_other(AskHome(ID, 1, 7))) is WrongGroup


def test_overloaded_is_never_the_answer_for_an_open_transaction():
    store = Store(machine_settings(open_max=1))
    store.begin()
    assert store.begin(TO_BOTH, 3).error == "Overloaded"
    assert store.begin() == UNDECIDED


# ── who waits ──────────────────────────────────────────────────────────────────────────────────────


def test_reads_wait_for_a_lock_that_may_write(store):
    store.lock(Transaction((), (), TO_BOB.then))
    steps = TRANSACTIONS.encode(Transaction((), (Step("g", BOB),)))
    assert store.other.get(BOB) == LOCKED
    assert store.other.machine.query(ReadSteps(BOB, steps)) == LOCKED
    assert store.other.machine.query(ReadSteps(BOB, steps, is_cross_shard=True)) == LOCKED
    assert store.other.machine.query(Scan(1, None, 1000)) == LOCKED
    assert store.other.get(key_in(1, 2, 1)) == Done(None)


def test_writes_wait_and_their_refusal_is_not_stored(store):
    store.lock()
    writes = (put(BOB, "new", 2), put_steps(BOB, (Step("a", BOB, "!"),), 3))
    assert store.other.write(*writes, put(key_in(1, 2, 1), "", 4, floor=2)) == (LOCKED, LOCKED, Done())
    store.finish()
    assert type(store.other.write(writes[1])[0]) is Done
    assert store.other.get(BOB) == Done("v+!")


def test_the_key_of_a_condition_can_be_read_but_not_written(store):
    absent = key_in(1, 2, 1)
    store.lock(Transaction((Condition(absent, "revision", "=", 0),)))
    assert store.other.get(absent) == Done(None)
    assert store.other.write(put(absent, "", 2)) == (LOCKED,)


def test_the_lock_of_a_range_covers_keys_that_do_not_exist(store):
    absent = key_in(1, 2, 1)
    store.lock(Transaction((), (Step("g", BOB, end=BOB + "~"),)))
    inside = next(key for number in count() if shard_of(key := f"{BOB}{number}", 2) == 1)
    assert store.other.write(put(inside, "", 2), put(absent, "", 3)) == (LOCKED, Done())


def test_a_range_needs_a_tag():
    """Otherwise it would be locked only in the shard of its first key."""

    def check(start, end):
        return check_transaction(None, TRANSACTIONS.encode(Transaction((), (Step("g", start, end=end),))), 100, 2)

    assert check("{a}/1", "{a}/2") is None and "different shards" in check("{a}/1", "{b}/2").text


def test_a_transaction_in_one_entry_waits_for_locks(store):
    store.lock()
    store.assign(1, 1)
    assert store.begin(TO_BOTH, 3) == LOCKED
    assert store.coordinator.get(ANN) == Done("v")


def test_a_part_locks_all_its_keys_or_none(store):
    store.assign(2, 2)
    store.lock()
    assert store.lock(TO_BOTH, OTHER_ID) == LOCKED
    assert store.other.get(ANN) == Done("v")


def test_a_locked_key_expires_when_it_is_released(store):
    store.other.write(put_ttl(BOB, "v", 100, 2))
    store.pass_time(1)
    store.lock(Transaction((Condition(BOB, "version", ">", 0),)))
    store.pass_time(1000)
    assert store.other.get(BOB) == Done("v")
    store.finish()
    assert store.other.get(BOB) == Done(None)


def test_the_lease_of_a_locked_put_can_be_renewed_but_does_not_end(store):
    def change(action, sequence):
        body = LEASE_CHANGES.encode(LeaseChange(action, 5, 100))
        return store.other.write(Operation(CHANGE_LEASE, BOB, body, 1, sequence, 1))[0]

    change("grant", 2)
    store.lock(Transaction((), (Step("p", BOB, "leased", lease=5),)))
    assert (change("renew", 3), change("revoke", 4)) == (Done(100), LOCKED)
    store.pass_time(1)
    store.pass_time(1000)
    store.finish()
    assert store.other.get(BOB) == Done(None) and change("renew", 5) == Done(None)


def test_the_home_checks_the_rights_for_all_keys(store):
    store.coordinator.apply(AdoptUsers(CLUSTER, Users(1, (User("ann", reads=(ANN,), writes=(ANN,)),))))
    session = store.coordinator.apply(Open((0,), b"a" * 16, caller="user:ann"))[0].value
    [outcome] = store.coordinator.apply(Write((operation(session=session),), "user:ann"))
    assert outcome.error == "NotAuthorized" and not store.coordinator.machine.cross_shard.coordinated()


# ── moves and restarts ─────────────────────────────────────────────────────────────────────────────


def test_locks_and_rows_move_with_their_shards_and_survive_restarts(store):
    store.begin()
    store.lock()
    row, tokens = store.row, store.tokens
    store.assign(2, 3)
    for group in (store.coordinator, store.other):
        group.checkpoint()
        group.restart()
    assert (store.row, store.tokens) == (row, tokens) and store.other.get(BOB) == LOCKED
    assert type(store.groups[2].apply(CommitSteps((FinishPart(ID, tokens, "then"),)))[0]) is WrongGroup
    store.finish()
    assert store.other.get(BOB) == Done("v+")
