"""Transactions over several groups, with whole clusters in virtual time (docs/internals/two-phase-commit.md)."""

from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
from twisted.internet.defer import DeferredList, fail, gatherResults

from tests.scenarios.bank_cluster import SHARDS, STEPWISE, opened_bank
from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv import Append, Delete, Enqueue, Get, Increment, Is, Put
from twisted_kv.errors import (
    BadRequest,
    Conflict,
    KVError,
    OutcomeUnknown,
    Reason,
    Unavailable,
    ValueTooLarge,
    WrongType,
)
from twisted_kv.interfaces import LostAnswer
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import ArchiveWriter, open_archive
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.state_machine.batch_commands import GROUP_REQUESTS
from twisted_kv.state_machine.commit_commands import AskHome, CommitSteps
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.slices import returning
from twisted_kv.state_machine.transactions import STEPS_MAX
from twisted_kv.transport.protocol import (
    ADM_CUT,
    ADM_PAUSE,
    ANSWERS,
    KV_WAIT,
    PAUSE_REQUESTS,
    SHARD_ASK,
    SHARD_FINISH,
    SHARD_LOCK,
    Outcomes,
)

stepwise = pytest.mark.parametrize("bank", ["stepwise"], indirect=True)


@pytest.fixture(params=["batches", "stepwise"])
def bank(request):
    with opened_bank(knobs=knobs_with(**STEPWISE if request.param == "stepwise" else {})) as opened:
        opened.cluster.pass_time(0.5)  # until the groups have raised their feature level
        yield opened


# ── the grouping does not matter ───────────────────────────────────────────────────────────────────

A, B, C, D = "a", "b", "d", "f"
SUITE = [
    lambda clerk: clerk.put_many({A: "1", B: "2", C: b"\xff"}, atomic=True),
    lambda clerk: clerk.get_many([A, B, C, D], atomic=True),
    lambda clerk: clerk.transact([Is(A, value="1"), Is(D, exists=False)], [Increment(A, 4), Get(B), Append(D, "x")]),
    lambda clerk: clerk.transact([Is(A, value="5"), Is(B, version=9)], [Delete(A)], [Get(C), Delete(D), Delete("no")]),
    lambda clerk: clerk.transact([Is(A, value="5"), Is(B, value="2")], []),
    lambda clerk: clerk.transact([], [Put(A, "0"), Increment(A), Increment(B), Increment(A, 5)]),
    lambda clerk: clerk.transact([], [Put(A, "lost"), Append(C, "text"), Increment(A)]),
    lambda clerk: clerk.transact([], [Put(A, "lost"), Increment(A), Append(C, "text")]),
    lambda clerk: clerk.transact([Is(A, value="6")], [Increment(B)], [Append(C, "refused if it were taken")]),
    lambda clerk: clerk.transact([], [Put(A, "lost"), Put(B, "lost"), Get(A)]),
    lambda clerk: clerk.transact([], [Put(f"many{number}", "") for number in range(STEPS_MAX + 1)]),
    lambda clerk: clerk.put_many({f"large{number}": bytes(1 << 20) for number in range(16)}, atomic=True),
    lambda clerk: clerk.put_many({f"many{number}": "" for number in range(1001)}, atomic=True),
    lambda clerk: clerk.transact([], [Put(D, "ordered"), Enqueue("mail", "job")]),
    lambda clerk: clerk.delete_many([A, D, "no"], atomic=True),
    lambda clerk: clerk.get_many([A, B, C, D], atomic=True),
    lambda clerk: clerk.count("many"),
]


def results_of_suite(groups, **named):
    results = []
    with InspectedCluster(groups=groups, members=1, controllers=1, shards=SHARDS, **named) as cluster:
        clerk = cluster.clerk()
        owners = cluster.run(clerk.configuration()).shards
        assert len({owners[shard_of(key, SHARDS)] for key in (A, B, C, D)}) == groups
        for call in SUITE:
            try:
                results.append(cluster.run(call(clerk)))
            except KVError as error:
                results.append((type(error), str(error)))
        cluster.settle()
    return results


@pytest.mark.slow
def test_one_group_and_three_give_equal_results():
    results = results_of_suite(3)
    assert results == results_of_suite(1)
    errors = [result for result in results if type(result) is tuple]
    assert [kind for kind, _ in errors] == [WrongType, WrongType, BadRequest, BadRequest, ValueTooLarge]
    assert "50,000" in errors[3][1] and str(16 << 20) in errors[4][1]
    assert results[-2:] == [{B: "4", C: b"\xff"}, 1001]


# ── faults ─────────────────────────────────────────────────────────────────────────────────────────


def test_a_dead_client_blocks_nothing(bank):
    doomed = bank.cluster.clerk()
    bank.transfer(bank.ann, bank.bob, doomed)
    bank.wait_until(lambda: bank.is_locked(101))
    bank.cluster.kill(doomed.name)
    assert bank.balances() == [9, 11, 10]


@pytest.mark.slow
def test_no_key_is_locked_before_the_home_has_logged_the_transaction():
    """Otherwise the coordinator shard would answer "abort" for a lock whose transaction commits later."""
    with opened_bank(members=3, knobs=knobs_with(**STEPWISE)) as bank:
        bank.cluster.run(bank.clerk.transact((), [Increment(bank.bob, 0), Increment(bank.ann, 0)]))  # needs level 1
        bank.cluster.settle()
        leader = bank.cluster.leader(101)
        bank.cluster.pause(*[name for name in bank.cluster.groups[101] if name != leader])
        transfer = bank.transfer(bank.bob, bank.ann)
        assert not bank.cluster.pass_until(lambda: bank.is_locked(100), 0.3)
        bank.cluster.heal()
        bank.cluster.run(transfer)
        assert bank.balances() == [11, 9, 10]


def test_a_lock_stays_while_its_home_is_down(bank):
    bank.withheld |= {SHARD_FINISH}
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    bank.cluster.kill(*bank.cluster.groups[100])
    with pytest.raises(Unavailable, match="a transaction has locked a key"):
        bank.cluster.run(bank.clerk.get(bank.bob, timeout=15.0))
    bank.withheld.clear()
    bank.cluster.heal()
    assert bank.balances() == [9, 11, 10]


@stepwise
def test_the_home_is_asked_about_only_one_lock_of_an_open_transaction(bank, monkeypatch):
    """A long transaction has a lock in every shard, and they are all old."""
    steps, asked, send = [Increment(f"key{number}") for number in range(50)], set(), StepSender.send

    def sent(sender, gid, step, *arguments, **options):
        asked.update([step.shard] if type(step) is AskHome else [])
        return send(sender, gid, step, *arguments, **options)

    bank.cluster.run(bank.clerk.transact((), steps))
    bank.cluster.settle()
    monkeypatch.setattr(StepSender, "send", sent)
    bank.withheld |= {SHARD_LOCK}
    bank.clerk.transact((), [Increment(bank.ann, 0), *steps], timeout=0.9).addErrback(lambda _: None)
    bank.cluster.pass_time(0.9)
    assert len(asked) == 1


@stepwise
def test_a_part_that_is_refused_at_once_is_not_repeated_at_once(bank, monkeypatch):
    """In its own group the leader would do nothing else, so that a held shard would never be released."""
    refusals, vote = iter(range(100)), CrossShardTransactions.vote
    monkeypatch.setattr(
        CrossShardTransactions, "vote", lambda *given: returning(None) if next(refusals, 99) < 99 else vote(*given)
    )
    bank.transfer(bank.ann, bank.bob, timeout=0.4).addErrback(lambda _: None)
    bank.cluster.pass_time(0.5)
    assert 1 < next(refusals, 100) < 20
    monkeypatch.undo()


def test_the_row_stays_until_all_its_locks_are_finished(bank):
    bank.withheld |= {SHARD_FINISH, SHARD_ASK}
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    bank.cluster.pass_time(6.0)
    bank.withheld.remove(SHARD_ASK)
    assert bank.cluster.run(bank.clerk.get(bank.bob)) == "11"


def test_a_late_lock_is_released_by_asking_the_home(bank):
    bank.withheld |= {SHARD_LOCK}
    with pytest.raises(KVError):
        bank.cluster.run(bank.transfer(bank.ann, bank.bob, timeout=0.5))
    bank.cluster.pass_time(5.0)
    bank.deliver()
    bank.wait_until(lambda: bank.is_locked(101))
    assert bank.balances() == [10, 10, 10]


def test_a_deposed_leader_does_not_answer_for_the_home():
    with opened_bank(members=3) as bank:
        cluster, leader = bank.cluster, bank.cluster.leader(100)
        cluster.partition([leader], [name for name in cluster.groups[100] if name != leader])
        network = cluster.hub.at(cluster._world.host("participant"))
        question = GROUP_REQUESTS.encode(CommitSteps((AskHome((shard_of(bank.ann, SHARDS), 1, 9), 0, 1),)))
        endpoint = cluster.endpoints[100][cluster.groups[100].index(leader)]
        assert type(ANSWERS.decode(cluster.run(network.call(endpoint, SHARD_ASK, question, 30.0)))) is not Outcomes


def test_a_session_that_is_lost_after_undecided_means_an_unknown_outcome():
    with opened_bank(knobs=knobs_with(sessions_max=1, session_period_ms=1500, **STEPWISE)) as bank:
        bank.withheld |= {KV_WAIT}
        transfer = bank.transfer(bank.ann, bank.bob)
        bank.cluster.pass_time(0.2)
        bank.cluster.run(bank.cluster.clerk().increment(bank.ann, 0))
        bank.deliver()
        with pytest.raises(OutcomeUnknown):
            bank.cluster.run(transfer)
        assert bank.balances() == [9, 11, 10]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "down", "coordinating_gid"), [("kill", 102, 100), ("pause", 102, 101), ("pause", 101, 102)]
)
def test_a_group_that_is_down_keeps_other_keys_locked_for_two_seconds_at_most(bank, fault, down, coordinating_gid):
    getattr(bank.cluster, fault)(*bank.cluster.groups[down])
    accounts = dict(zip(bank.cluster.groups, bank.accounts, strict=True))
    steps = [
        Increment(accounts[coordinating_gid]),
        *[Increment(key) for gid, key in accounts.items() if gid != coordinating_gid],
    ]
    del accounts[down]
    doomed, other = [bank.clerk.transact((), steps, timeout=6.0) for _ in range(3)], bank.cluster.clerk()
    ended = DeferredList(doomed, consumeErrors=True)
    bank.wait_until(lambda: any(map(bank.is_locked, accounts)))
    while not ended.called:
        bank.cluster.run(gatherResults([other.increment(key, 0, timeout=2.0) for key in accounts.values()]))
    for _ in range(2):  # a transaction that was queued can still take its locks
        held = {lock for gid in accounts for lock in bank.state_of(gid).locks()}
        bank.cluster.pass_time(2.0)
        assert not any(lock in held for gid in accounts for lock in bank.state_of(gid).locks())
    assert not any(map(bank.is_locked, accounts))
    bank.cluster.heal()
    assert bank.balances() == [10, 10, 10]


def test_a_transaction_without_any_vote_is_aborted(bank):
    bank.cluster.kill(*bank.cluster.groups[100])
    with pytest.raises(KVError):
        bank.cluster.run(bank.transfer(bank.bob, bank.ann, timeout=0.5))
    bank.cluster.pass_time(2.0)
    assert not bank.state_of(101).coordinated()


# ── contention ─────────────────────────────────────────────────────────────────────────────────────


def test_transfers_in_opposite_directions_need_no_abort(bank):
    other = bank.cluster.clerk()
    for _ in range(3):
        bank.cluster.run(gatherResults([bank.transfer(bank.ann, bank.bob), bank.transfer(bank.bob, bank.ann, other)]))
    assert bank.count_aborts() == 0


@pytest.mark.slow
@pytest.mark.parametrize("gid", [100, 102])
def test_a_key_that_32_clients_lock_all_the_time_can_be_used_within_a_second(bank, gid):
    hot, transfers = bank.key_in(gid, "hot"), []

    async def keep_locking(clerk, own):
        while True:
            transfers.append(await bank.transfer(own, hot, clerk))

    for number in range(32):
        bank.cluster.start(keep_locking(bank.cluster.clerk(), bank.key_in(101, f"own{number}-")))
    bank.cluster.pass_time(0.5)
    for _ in range(5):
        for call in (lambda: bank.clerk.put(hot, "0"), lambda: bank.clerk.get(hot), lambda: bank.clerk.count("hot")):
            bank.cluster.run(call, timeout=1.0)
    assert len(transfers) > 15


# ── Clerk.transaction ──────────────────────────────────────────────────────────────────────────────


def test_a_function_runs_again_after_a_conflict(bank):
    seen = []

    async def pay(tx):
        seen.append(await tx.get(bank.ann))
        if len(seen) == 1:
            await bank.clerk.put(bank.ann, "3")
        tx.increment(bank.bob, int(seen[-1]))
        tx.put(bank.ann, "0")
        return await tx.get(bank.ann)

    assert bank.cluster.run(bank.clerk.transaction(pay)) == "0"
    assert seen == ["10", "3"] and bank.balances() == [0, 13, 10]


def test_an_exception_is_passed_on_only_if_the_function_saw_one_moment(bank):
    sums = []

    async def audit(tx):
        first = int(await tx.get(bank.ann))
        if not sums:
            await bank.transfer(bank.ann, bank.bob)
        sums.append(first + int(await tx.get(bank.bob)))
        tx.delete(bank.eve)
        raise LookupError(sums[-1])

    with pytest.raises(LookupError, match="20"):
        bank.cluster.run(bank.clerk.transaction(audit))
    assert sums == [21, 20] and bank.balances() == [9, 11, 10]


def test_conflicts_until_the_timeout_raise_conflict(bank):
    async def lose(tx):
        await tx.get(bank.ann)
        await bank.clerk.increment(bank.ann, 0)
        tx.delete(bank.bob)

    with pytest.raises(Conflict, match="nothing was written"):
        bank.cluster.run(bank.clerk.transaction(lose, timeout=1.0))
    assert bank.balances() == [10, 10, 10]


def test_a_function_does_not_run_again_after_an_unknown_outcome(bank):
    runs = []

    def pay(tx):
        runs.append(tx)
        tx.increment(bank.ann, -1)
        tx.increment(bank.bob, 1)

    bank.withheld |= {KV_WAIT, SHARD_LOCK}
    with pytest.raises(OutcomeUnknown):
        bank.cluster.run(bank.clerk.transaction(pay, timeout=0.5))
    with pytest.raises(BadRequest, match="has ended"):
        runs.pop().delete(bank.ann)
    assert not runs


# ── backups ────────────────────────────────────────────────────────────────────────────────────────


def start_backup(bank, path, wrap=lambda network: network):
    """Start a backup; fire with its balances."""

    async def take():
        there = bank.cluster._open_cluster
        network = wrap(there.hub.at(bank.cluster._world.host("administrator")))
        arguments = (bank.cluster.clock, Random(1), there.endpoints(0), ArchiveWriter(path / "b"), 30.0)
        await Backup(network, *arguments, lambda *_: None).take(lambda: "2026-01-01T00:00:00Z")
        archive = open_archive(path / "b")
        found = {each.key: each.value for facts in archive.manifest.shards for each in archive.read_shard(facts)}
        return [int(found[key]) for key in bank.accounts]

    return bank.cluster.start(take())


def backup_with_one_snapshot(bank, path):
    """Start a backup, and let only group 100 take its snapshot."""
    bank.withheld |= {ADM_CUT}
    backup = start_backup(bank, path)
    bank.wait_until(lambda: len(bank.requests) == 3)
    bank._send(bank.requests.pop(0))
    bank.cluster.pass_time(0.2)
    return backup


def test_a_backup_waits_for_a_transaction_that_is_half_finished(bank, tmp_path):
    bank.withheld |= {SHARD_FINISH, SHARD_ASK}
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    backup = start_backup(bank, tmp_path)
    bank.cluster.pass_time(1.0)
    bank.deliver()
    assert bank.cluster.run(backup) == [9, 11, 10]


@pytest.mark.parametrize("refusals", [1, 2])
def test_a_server_that_is_starting_is_not_taken_for_one_without_locks(bank, tmp_path, refusals):
    """Like a server of the former release, it does not know the request for a pause."""
    [starting], refused = bank.cluster.endpoints[101], []

    def call(network, endpoint, verb, *arguments):
        if (endpoint, verb) != (starting, ADM_PAUSE) or len(refused) == refusals:
            return network.call(endpoint, verb, *arguments)
        refused.append(verb)
        return fail(BadRequest(f"{Reason.UNKNOWN_NAME.value} {verb}"))

    bank.withheld |= {SHARD_FINISH, SHARD_ASK}
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    backup = start_backup(bank, tmp_path, lambda network: SimpleNamespace(call=partial(call, network)))
    bank.cluster.pass_time(1.0)
    bank.deliver()
    assert bank.cluster.run(backup) == [9, 11, 10] and len(refused) == refusals


def test_a_lost_request_for_a_snapshot_is_repeated_soon(bank, tmp_path):
    backup = backup_with_one_snapshot(bank, tmp_path)
    bank.withheld.clear()
    assert bank.cluster.run(backup, timeout=6.0) == [10, 10, 10]


@pytest.mark.slow
def test_snapshots_may_take_longer_than_a_pause_if_nothing_is_locked(bank, tmp_path):
    def call(network, endpoint, verb, body, seconds, *limit):
        answer = network.call(endpoint, verb, body, seconds, *limit)
        if verb == ADM_CUT:  # the checkpoint takes 40 s each time
            answer.addCallback(lambda cut: bank.cluster.sleep(min(seconds, 40.0)).addCallback(lambda _: cut))
            answer.addCallback(lambda cut: cut if seconds > 40.0 else fail(LostAnswer()))
        return answer

    backup = start_backup(bank, tmp_path, lambda network: SimpleNamespace(call=partial(call, network)))
    assert bank.cluster.run(backup, timeout=70.0) == [10, 10, 10]


def test_transactions_wait_for_the_snapshots_of_a_backup_and_plain_calls_do_not(bank, tmp_path):
    backup = backup_with_one_snapshot(bank, tmp_path)
    transfer = bank.transfer(bank.ann, bank.bob)
    bank.cluster.run(bank.clerk.increment(bank.eve), timeout=0.1)
    bank.cluster.pass_time(0.5)
    bank.deliver()
    assert bank.cluster.run(backup) == [10, 10, 11] and bank.cluster.run(transfer)


@pytest.mark.parametrize("silent_at", [ADM_PAUSE, ADM_CUT])
def test_a_group_that_falls_silent_during_a_backup_soon_stops_holding_up_the_others(bank, tmp_path, silent_at):
    cluster, paused = bank.cluster, []

    def call(network, endpoint, verb, body, *limits):
        is_end = verb == ADM_PAUSE and PAUSE_REQUESTS.decode(body).ends
        if verb == silent_at and not is_end and cluster.leader(102) in endpoint and not paused:
            paused.append(cluster.leader(102))
            cluster.pause(*paused)
        return network.call(endpoint, verb, body, *limits)

    backup = start_backup(bank, tmp_path, lambda network: SimpleNamespace(call=partial(call, network)))
    bank.wait_until(lambda: paused)
    assert cluster.run(bank.transfer(bank.ann, bank.bob, timeout=2.0))
    cluster.heal()
    assert cluster.run(backup) == [9, 11, 10]


def test_a_backup_pauses_no_further_group_once_one_is_silent(bank, tmp_path):
    cluster, asked = bank.cluster, []

    def call(network, endpoint, verb, body, *limits):
        answer = network.call(endpoint, verb, body, *limits)
        if verb == ADM_PAUSE and not PAUSE_REQUESTS.decode(body).ends:
            asked.append(endpoint)
            if len(asked) == 1:  # the first group takes long to finish its transactions
                cluster.pause(cluster.leader(102))
                answer.addCallback(lambda counts: cluster.sleep(2.0).addCallback(lambda _: counts))
        return answer

    backup = start_backup(bank, tmp_path, lambda network: SimpleNamespace(call=partial(call, network)))
    cluster.pass_time(3.0)
    assert cluster.run(bank.transfer(bank.ann, bank.bob, timeout=1.0)) and len(asked) == 1
    cluster.heal()
    assert cluster.run(backup) == [9, 11, 10]


def test_a_backup_is_repeated_if_a_pause_has_not_lasted(bank, tmp_path):
    backup = backup_with_one_snapshot(bank, tmp_path)
    bank.cluster.run(bank.transfer(bank.ann, bank.bob, timeout=20.0))
    bank.cluster.pass_time(0.2)
    bank.deliver()
    assert bank.cluster.run(backup) == [9, 11, 10]


def test_no_shard_arrives_between_the_snapshots_of_a_backup(bank, tmp_path):
    """A transaction within its new group would need no lock, and its old group's snapshot would lack it."""
    backup = backup_with_one_snapshot(bank, tmp_path)
    bank.cluster.run(bank.cluster.controller_clerk().move(shard_of(bank.ann, SHARDS), 101))
    bank.cluster.pass_time(2.0)
    transfer = bank.transfer(bank.ann, bank.bob)
    bank.cluster.pass_time(0.5)
    bank.deliver()
    assert bank.cluster.run(backup) == [10, 10, 10] and bank.cluster.run(transfer)


def lock_ann(bank):
    """Commit a transfer, which keeps its lock on ``ann`` until the withheld requests are delivered."""
    bank.withheld |= {SHARD_FINISH, SHARD_ASK}
    bank.cluster.run(bank.transfer(bank.bob, bank.ann))
    assert bank.is_locked(100)


@pytest.mark.slow
def test_large_values_that_have_waited_for_a_lock_need_a_permit_again():
    """Otherwise all would enter the log at once, and most would end with an unknown outcome."""
    with opened_bank() as bank:
        cluster = bank.cluster
        cluster.pass_time(10)  # the groups reach their feature level
        clerks = [cluster.clerk() for _ in range(20)]
        for clerk in clerks:
            cluster.run(clerk.put(bank.ann, "10"))
        cluster.leading_member(100).log_disk.seconds = (0.05, 0.05)
        lock_ann(bank)
        puts = [clerk.put(bank.ann, "x" * 700_000, timeout=4) for clerk in clerks]
        cluster.pass_time(0.8)
        bank.deliver()
        results = cluster.run(DeferredList(puts, consumeErrors=True))
        assert {is_done or result.type.__name__ for is_done, result in results} == {True, "Overloaded"}


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 10_000])
@pytest.mark.parametrize("silence", [1.0, 0.0], ids=["silent", "reset"])
def test_a_put_that_waits_for_a_lock_soon_notices_a_broken_link(size, silence):
    with opened_bank(members=3) as bank:
        cluster, clerk = bank.cluster, bank.cluster.clerk("cut-off")
        cluster.pass_time(5)
        cluster.run(clerk.put(bank.ann, "10"))
        lock_ann(bank)
        cluster.hub.set_conditions("cut-off", cluster.leader(100), Conditions(silence=silence))
        began, put = cluster.now, clerk.put(bank.ann, "1" * size, timeout=2.5)
        cluster.pass_time(0.1)
        cluster.hub.partition(["cut-off"], [cluster.leader(100)])
        cluster.pass_time(0.05)
        bank.deliver()
        cluster.run(put)
        assert cluster.now - began < 1
