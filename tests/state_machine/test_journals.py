"""Journals record every change with the right stamp, and survive restarts and moves (docs/internals/archive.md)."""

import pytest
from msgspec.structs import replace

from tests.state_machine.batching_groups import ANN, BOB, EVE, KEYS, Store, appends, steps
from tests.state_machine.scripted_groups import CLUSTER
from twisted_kv.state_machine.batch_commands import BatchedTransaction, CommitBatch
from twisted_kv.state_machine.commands import GROUP_COMMANDS, AdoptUsers, Operation, SetMembers, Write
from twisted_kv.state_machine.journal_commands import CLIENT_STEP_MAX, AdvanceJournals, CloseJournals, JournalRequest
from twisted_kv.state_machine.keys.records import value_in
from twisted_kv.state_machine.members import GroupMember, Members
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTIONS, Step
from twisted_kv.state_machine.users import Users


@pytest.fixture
def store():
    store = Store()
    for key in KEYS:
        advance(store, key, 1, opens=True)
    return store


def advance(store, key, stamp, position=0, reader="r", opens=False):
    store.owner(key).apply(AdvanceJournals(reader, stamp, {KEYS.index(key): position}, 0, opens))


def journal(store, key, reader="r", bytes_max=1 << 20):
    request = JournalRequest(0, "", reader, bytes_max=bytes_max)
    return finish(store.owner(key).machine.journals.read(request)).shards[KEYS.index(key)]


def changes(store, key, reader="r"):
    entries = journal(store, key, reader).entries
    return [(entry.origin.stamp, entry.new and value_in(entry.new)) for _, entry in entries]


def commit(store, batch, stamp):
    """Commit a batch as a leader does whose votes had this stamp, and return its stored decision."""
    candidates = [BatchedTransaction(position, each, "") for position, each in enumerate(batch.operations)]
    batch.home.apply(CommitBatch(batch.id, tuple(batch.answers.values()), tuple(candidates), (), stamp))
    return batch.resolve()


def test_all_changes_of_a_transaction_have_the_stamp_of_its_commit(store):
    advance(store, BOB, 3)
    batch = store.batch(appends("+", *KEYS)).vote_everywhere()
    decision = commit(store, batch, 3)
    advance(store, BOB, 7)
    batch.finish(decision)
    assert [changes(store, key) for key in KEYS] == [[(3, "v+")]] * 3
    assert len({journal(store, key).entries[0][1].origin.transaction for key in KEYS}) == 1
    store.write(Step("p", EVE, "later"))
    assert changes(store, EVE)[-1] == (3, "later"), "a later write does not precede it"


def test_the_floor_waits_for_a_lock_also_after_a_restart_and_a_move(store):
    batch = store.batch(appends("+", ANN, BOB)).vote_everywhere()
    decision = commit(store, batch, 1)
    advance(store, BOB, 2)
    store.restart()
    store.assign(1, 3, 3)
    advance(store, BOB, 3)
    assert journal(store, BOB).floor == 1
    batch.finish(decision)
    assert (journal(store, BOB).floor, changes(store, BOB)) == (3, [(1, "v+")])


def test_a_shard_takes_its_stamp_and_its_entries_to_its_next_group(store):
    advance(store, BOB, 5)
    store.write(Step("p", BOB, "é"))
    store.assign(1, 3, 3)
    store.restart()
    store.write(Step("d", BOB))
    assert changes(store, BOB) == [(5, "é"), (5, None)]


def test_entries_stay_until_every_reader_has_acknowledged_them(store):
    advance(store, ANN, 1, reader="second", opens=True)
    for value in "abc":
        store.write(Step("p", ANN, value))
        store.restart()
    advance(store, ANN, 2, journal(store, ANN).last - 1)
    assert (changes(store, ANN), len(changes(store, ANN, "second"))) == ([(1, "c")], 3)
    store.owner(ANN).apply(CloseJournals("second", (0,)))
    digest = store.owner(ANN).machine.digest()
    store.restart()
    kept = store.owner(ANN).machine.journals.tables()[0].journal
    assert (len(kept), journal(store, ANN, "second").reader, store.owner(ANN).machine.digest()) == (1, None, digest)


def test_a_page_that_omits_entries_has_no_floor(store):
    for value in "ab":
        store.write(Step("p", ANN, value))
    page = journal(store, ANN, bytes_max=1)
    assert (len(page.entries), page.floor, journal(store, ANN).floor) == (1, 0, 1)


def test_a_long_command_keeps_its_stamp_while_later_commands_raise_the_group(store):
    """The leader applies it interleaved with them, and the followers apply it first."""
    machine = store.owner(ANN).machine
    transaction = steps(*[Step("p", f"{ANN}{number}", "new") for number in range(3)])
    write = Write((Operation(TRANSACT, ANN, TRANSACTIONS.encode(transaction), 1, 99, 1),))
    machine.hold(frozenset({0}))
    work = machine.as_holder(machine.apply_in_slices(1000, GROUP_COMMANDS.encode(write)))
    next(work)
    machine.apply(1001, GROUP_COMMANDS.encode(replace(write, operations=(), stamp=9)))
    finish(work)
    machine.hold(frozenset())
    assert (changes(store, ANN), machine.stamp) == ([(1, "new")] * 3, 9)


def test_a_client_cannot_exhaust_the_stamps_or_turn_them_on():
    store = Store()
    group = store.owner(ANN)
    group.apply(Write((), stamp=1 << 62))
    assert group.machine.stamp == 0
    advance(store, ANN, 1, opens=True)
    group.apply(Write((), stamp=1 << 62))
    assert group.machine.stamp == 1 + CLIENT_STEP_MAX


def test_a_recovery_removes_the_readers(store):
    group = store.owner(ANN)
    members = Members(identity="first")
    group.apply(SetMembers(members.recovered(GroupMember(1, "new", ""), "second")))
    assert (journal(store, ANN).reader, journal(store, ANN).readers) == (None, ())


@pytest.mark.parametrize(("stored", "stays"), [(4, True), (5, False)])
def test_a_reader_is_removed_if_it_has_stored_changes_that_were_rolled_back(store, stored, stays):
    advance(store, ANN, 5)
    store.owner(ANN).apply(AdvanceJournals("r", 6, {0: 0}, stored))
    assert (journal(store, ANN).reader is not None) == stays


def test_the_changes_of_a_cache_are_not_recorded(store):
    cache = Quota("cache", (f"{ANN}cache/",), 1 << 20, evict=True)
    store.owner(ANN).apply(AdoptUsers(CLUSTER, Users(version=1, quotas=(cache,))))
    store.write(Step("p", f"{ANN}cache/1", "cached"), Step("p", ANN, "kept"))
    assert changes(store, ANN) == [(1, "kept")]
