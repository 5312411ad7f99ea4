"""Leases: their keys are deleted together, in time and not early, also after a restart or a move of the shard."""

from typing import Any

import pytest

from tests.state_machine.group_examples import K0, serving_both
from tests.state_machine.scripted_groups import Group, History, append, opened, put, settle
from tests.support.request_checks import check_whole
from tests.support.settings import machine_settings
from twisted_kv.common.entry import Entry
from twisted_kv.state_machine import slices
from twisted_kv.state_machine.commands import AdvanceClock, Done, ErrorOutcome, Operation, Read
from twisted_kv.state_machine.keys.leases import (
    KEYS_PER_LEASE_MAX,
    LEASE_CHANGES,
    LEASE_MAX,
    LeaseChange,
    check_lease_change,
)
from twisted_kv.state_machine.rows import sorted_run
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, TRANSACTIONS, Step, Transaction

LIMIT = 100
OTHER = f"{{{K0}}}2"


def change(action: Any, sequence: int, ttl_ms: int = 0, lease: int = 7) -> Operation:
    return Operation("l", K0, LEASE_CHANGES.encode(LeaseChange(action, lease, ttl_ms)), 1, sequence, sequence)


def steps(sequence: int, *chosen: Step) -> Operation:
    return Operation("t", K0, TRANSACTIONS.encode(Transaction((), chosen)), 1, sequence, sequence)


def ready(**changes: int) -> tuple[History, dict[int, Group]]:
    """Group 1 serves two keys that end with lease 7, whose time to live is 1000 ms and has begun at 0."""
    history, groups = serving_both(settings=machine_settings(**changes))
    puts = (Step("p", K0, "a", lease=7), Step("p", OTHER, "b", lease=7))
    for operation in (change("grant", 2, 1000), steps(3, *puts)):
        (outcome,) = groups[1].write(operation)
        assert isinstance(outcome, Done)
    groups[1].apply(AdvanceClock(0, 0))
    return history, groups


def entries(group: Group) -> list[Entry | None]:
    return [outcome.value for outcome in group.machine.query(Read((K0, OTHER), entries=True))]


def test_many_leases_end_in_parts_but_each_as_a_whole() -> None:
    """To delete the keys of all at once would block the server."""
    _, groups = ready(expired_keys=2)
    group, third = groups[1], f"{{{K0}}}3"
    group.write(change("grant", 4, 1000, lease=8))
    group.write(steps(5, Step("p", third, "c", lease=8)))
    group.apply(AdvanceClock(0, 0))
    group.apply(AdvanceClock(0, 1000))
    assert entries(group) == [None, None] and group.get(third) == Done("c")
    assert group.machine.next_deadline() == 1000
    group.apply(AdvanceClock(1000, 1000))
    assert group.get(third) == Done(None) and group.machine.next_deadline() is None


@pytest.mark.parametrize("is_revoked", [False, True])
def test_the_many_keys_of_a_lease_are_sorted_in_slices(monkeypatch: pytest.MonkeyPatch, is_revoked: bool) -> None:
    _, groups = ready(sorted_keys=100)
    group, keys, sizes = groups[1], [f"{{{K0}}}/{number}" for number in range(500)], []
    group.write(steps(4, *[Step("p", key, "", lease=7) for key in keys]))
    monkeypatch.setattr(slices, "sorted_run", lambda *given: sizes.append(len(run := sorted_run(*given))) or run)
    if is_revoked:
        group.write(change("revoke", 5))
    else:
        group.apply(AdvanceClock(0, 1000))
    assert sum(sizes) >= len(keys) and max(sizes) == 100 and {group.get(key) for key in keys} == {Done(None)}


def test_the_keys_of_a_lease_end_in_one_revision() -> None:
    _, groups = ready()
    group = groups[1]
    first, second = entries(group)
    assert first is not None and second is not None and (first.lease, first.ttl, second.lease) == (7, 1.0, 7)
    assert group.machine.next_deadline() == 1000
    group.checkpoint()
    group.apply(AdvanceClock(0, 999))
    group.restart()
    assert None not in entries(group)
    (before,) = group.machine.revisions([0])
    group.apply(AdvanceClock(999, 1000))
    assert entries(group) == [None, None]
    assert group.machine.revisions([0]) == (before + 1,)
    assert group.machine.next_deadline() is None
    assert group.write(change("renew", 4)) == (Done(None),)


def test_what_the_status_counts() -> None:
    _, groups = ready()
    group = groups[1]

    def counted() -> list[int]:
        status, counters = group.machine.status(), group.machine.operations
        return [status.leases, status.expiring, counters.transactions, counters.lease_changes]

    assert counted() == [1, 2, 1, 1]
    group.write(change("revoke", 4))
    assert counted() == [0, 0, 1, 2]


def test_a_renewal_begins_with_the_next_entry_of_the_clock() -> None:
    _, groups = ready()
    group = groups[1]
    group.apply(AdvanceClock(0, 900))
    assert group.write(change("renew", 4)) == (Done(1000),)
    group.apply(AdvanceClock(900, 1200))
    group.apply(AdvanceClock(1200, 2199))
    assert None not in entries(group)
    group.apply(AdvanceClock(2199, 2200))
    assert entries(group) == [None, None]


def test_revoking_deletes_the_keys_of_that_lease_only() -> None:
    _, groups = ready()
    group = groups[1]
    group.write(append(K0, "x", 4, floor=4))
    assert entries(group)[0] == Entry(K0, "ax", 4, 2, 3, 1.0, 7), "an append keeps the lease"
    group.write(put(OTHER, "c", 5, floor=5))
    assert group.write(change("revoke", 6)) == (Done(True),)
    kept = entries(group)
    assert kept[0] is None and kept[1] is not None and kept[1].lease == 0
    assert group.write(change("revoke", 7)) == (Done(False),)


def test_leases_move_with_the_shard() -> None:
    """The time of the move does not count, since no clock counts it."""
    history, groups = ready()
    groups[1].apply(AdvanceClock(0, 400))
    history.assign(2, 1)
    settle(groups, history)
    group = groups[2]
    group.checkpoint()
    group.restart()
    group.apply(AdvanceClock(0, 90_000))
    moved = entries(group)[0]
    assert moved is not None and (moved.lease, moved.ttl) == (7, 0.6)
    assert group.write(change("grant", 4, 1000)) == (
        ErrorOutcome("BadRequest", "there is a lease with this number already"),
    )
    group.apply(AdvanceClock(90_000, 90_600))
    assert entries(group) == [None, None]


def execute(shard: Shard, operation: Operation, caller: str = "") -> Any:
    """Execute an operation of a caller; return its result, or the name of the error."""
    session = shard.sessions.open(b"n" * 16, caller)
    facts = operation.verb, operation.key, operation.value, session, operation.sequence, operation.floor
    outcome = finish(shard.execute(Operation(*facts), LIMIT, caller=caller))
    if isinstance(outcome, ErrorOutcome):
        return outcome.error
    assert isinstance(outcome, Done)
    return TRANSACTION_RESULTS.decode(outcome.value).results if operation.verb == "t" else outcome.value


def test_others_can_neither_use_nor_see_a_lease() -> None:
    """The names of its keys may be secret."""
    shard = opened()
    assert execute(shard, change("grant", 1, 1000)) == 1000
    look = steps(2, Step("p", K0, "a", lease=7), Step("q", K0, lease=7), Step("q", K0))
    assert execute(shard, look) == (None, [1000, 1000, [K0]], [7])
    assert execute(shard, steps(1, Step("q", K0, lease=7), Step("q", K0)), "user:eve") == (None, [])
    assert execute(shard, steps(2, Step("p", K0, "b", lease=7)), "user:eve") == "LeaseLost"
    for sequence, action in enumerate(("grant", "renew", "revoke"), 3):
        assert execute(shard, change(action, sequence, 1), "user:eve") == "NotAuthorized"


@pytest.mark.slow
def test_the_number_of_keys_is_limited() -> None:
    shard = opened()
    execute(shard, change("grant", 1, 1000))
    for number in range(KEYS_PER_LEASE_MAX - 1):
        shard.keys.expiries.set(f"leased{number}", 0, 7)
    assert execute(shard, steps(2, Step("p", K0, "a", lease=7))) == (None,)
    assert execute(shard, steps(3, Step("p", OTHER, "a", lease=7))) == "BadRequest"
    assert execute(shard, steps(4, Step("p", K0, "again", lease=7))) == (None,)


@pytest.mark.parametrize(
    "value",
    [
        LEASE_CHANGES.encode(LeaseChange("grant", 0, 5)),
        LEASE_CHANGES.encode(LeaseChange("renew", LEASE_MAX + 1)),
        LEASE_CHANGES.encode(LeaseChange("grant", 1)),
        b"garbage",
        "text",
        None,
    ],
)
def test_wrong_changes_are_refused(value: Any) -> None:
    refused = check_lease_change(Operation("l", K0, value, 1, 1, 1))
    assert refused is not None and refused.error == "BadRequest"


def test_only_a_put_without_a_time_to_live_can_have_a_lease() -> None:
    for step in (Step("p", K0, "a", None, 5, 7), Step("a", K0, "a", lease=7), Step("p", K0, "a", lease=-1)):
        refused = check_whole(steps(1, step), LIMIT, 2)
        assert refused is not None and "lease" in refused.text
