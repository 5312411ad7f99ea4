"""From feature level 2 on, transactions that only read a key lock it together."""

import pytest

from tests.state_machine.committing_groups import ID, OTHER_ID, TO_BOB, Store, operation
from tests.state_machine.group_examples import K0 as ANN
from tests.state_machine.group_examples import K1 as BOB
from tests.state_machine.scripted_groups import put, put_ttl
from tests.support.settings import machine_settings
from twisted_kv.state_machine.commands import LOCKED, UNDECIDED, Done, Operation, RaiseLevel
from twisted_kv.state_machine.commit_commands import FinishPart
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTIONS, Condition, Step, Transaction

THIRD_ID = (0, 1, 4)
READS_BOB = Transaction((Condition(BOB, "version", ">", 0),), (Step("g", BOB),))


def store_of(level, **changes):
    store = Store(machine_settings(**changes))
    for group in store.groups.values():
        group.apply(RaiseLevel(level, "test"))
    return store


@pytest.fixture
def store():
    return store_of(2)


def release(store, id_):
    tokens = tuple((lock.shard, lock.token) for lock in store.other.machine.cross_shard.locks() if lock.id == id_)
    store.at_other(FinishPart(id_, tokens, "then"))


def in_one_entry(store, transaction, sequence):
    return store.other.write(Operation(TRANSACT, BOB, TRANSACTIONS.encode(transaction), 1, sequence, 1))[0]


def test_a_writer_waits_for_every_reader(store):
    assert store.lock(READS_BOB) == store.lock(READS_BOB, OTHER_ID) == Done()
    assert type(in_one_entry(store, READS_BOB, 2)) is Done
    for reader in (ID, OTHER_ID):
        assert store.lock(TO_BOB, THIRD_ID) == store.other.write(put(BOB, "new", 3))[0] == LOCKED
        release(store, reader)
    assert store.lock(TO_BOB, THIRD_ID) == Done()


def test_a_reader_waits_for_a_writer(store):
    store.lock(TO_BOB)
    assert store.lock(READS_BOB, OTHER_ID) == in_one_entry(store, READS_BOB, 2) == LOCKED


def test_below_level_2_readers_exclude_each_other():
    """Older members of the group apply the same log."""
    store = store_of(1)
    store.lock(READS_BOB)
    assert store.lock(READS_BOB, OTHER_ID) == in_one_entry(store, READS_BOB, 2) == LOCKED


@pytest.mark.parametrize("has_lease", [False, True])
def test_an_overdue_key_expires_with_its_last_reader_and_gets_no_new_one(store, has_lease):
    if has_lease:
        store.other.write(Operation(CHANGE_LEASE, BOB, LEASE_CHANGES.encode(LeaseChange("grant", 5, 100)), 1, 2, 1))
        in_one_entry(store, Transaction((), (Step("p", BOB, "v", lease=5),)), 3)
    else:
        store.other.write(put_ttl(BOB, "v", 100, 2))
    store.pass_time(1)
    assert store.lock(READS_BOB) == store.lock(READS_BOB, OTHER_ID) == Done()
    store.pass_time(1000)
    assert store.lock(READS_BOB, THIRD_ID) == LOCKED
    release(store, ID)
    assert store.other.get(BOB) == Done("v")
    release(store, OTHER_ID)
    assert store.other.get(BOB) == Done(None)


def test_the_bytes_of_large_open_transactions_are_limited():
    store = store_of(2, open_bytes_max=30_000)
    large = Transaction((), (Step("p", ANN, "v"), *[Step("p", BOB, "x" * 50)] * 400))
    outcomes = [store.begin(large, sequence) for sequence in (2, 3, 4)]
    assert outcomes[:2] == [UNDECIDED] * 2 and outcomes[2].error == "Overloaded"
    assert store.coordinator.write(operation(sequence=5))[0] == UNDECIDED, "a small one still begins"
