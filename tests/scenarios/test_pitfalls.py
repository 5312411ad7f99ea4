"""Rules that implementations easily break, tested from outside on a simulated cluster. ``tests/RULES.md`` lists them.

Each docstring ends with a fault that makes the test fail.
"""

from random import Random
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred

from tests.consensus.raft_single_node import Node, restored
from tests.scenarios.cluster_harness import SHARDS, TIMEOUT_SECONDS
from twisted_kv.simulation.cluster.cluster import CONTROLLERS
from twisted_kv.simulation.world.world import between, one_of
from twisted_kv.state_machine.commands import READS, Read
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.transport.protocol import CTL_QUERY, KV_READ, NotLeading, Unsettled

# ── Raft ───────────────────────────────────────────────────────────────────────────────────────────


def test_figure_8_commits_one_entry_per_index() -> None:
    """Scenario 1, steps (c) and (d) of Figure 8 of the Raft paper: server 1 brings its entry of term 2 to a majority
    and crashes; server 5, whose last term is higher, is elected and replaces the entry.

    Fails if ``advance_commit`` does not compare the entry's term with the current one.
    """
    voters = frozenset(range(1, 6))
    first = Node(1, voters, restored(1, 2, term=3))
    first.lead()
    first.ack(2, 3, index=2)
    fifth = Node(5, voters, restored(1, 3, term=4))
    fifth.lead()
    fifth.ack(1, 2)
    committed = [entry for node in (first, fifth) for ready in node.readies for entry in ready.committed]
    terms = {entry.index: entry.term for entry in committed}
    assert terms == {1: 1, 2: 3, 3: 5}
    assert len(committed) == len(terms), "an index was committed twice"


@pytest.mark.long
def test_state_and_log_match_after_a_crash_at_any_write(make_harness: Any) -> None:
    """Scenario 3: the log is compacted all the time, and servers are killed right before or after a write of either
    file; then all of them twice in a row. Every server accepts its directory, and no acknowledged write is lost.

    Fails if the log is compacted before the checkpoint is committed, or if a restart loses the log's boundary.
    """
    harness = make_harness({100: 3}, log_bytes_max=400)
    harness.join(100)
    cluster, rng = harness.cluster, Random(3)
    written: list[str] = []
    stopping: list[bool] = []

    async def write() -> None:
        while not stopping:
            token = f"<{len(written)}>"
            await harness.clerk.append("k", token, timeout=TIMEOUT_SECONDS)
            written.append(token)

    writing = ensureDeferred(write())
    for round in range(32):
        harness.world.run_for(between(rng, 0.05, 0.3))
        victim = one_of(rng, cluster.groups[100])
        disk = cluster.disks(victim)[round % 2]
        setattr(disk, ("trap_before", "trap_after")[round // 2 % 2], lambda victim=victim: cluster.kill(victim))
        assert harness.world.run_until(lambda: bool(cluster.dead), 5)
        harness.start(victim)
    for _ in range(2):
        harness.restart_all(100)
        assert cluster.settle()
    stopping.append(True)
    harness.wait(writing)
    assert len(written) > 100
    assert harness.wait(harness.clerk.get("k")) == "".join(written)


def test_a_deposed_leader_answers_no_read(make_harness: Any) -> None:
    """Scenario 7: a leader was paused and disconnected while another one was elected. It still considers itself leader,
    but must not answer reads without a quorum.

    Fails if a leader confirms reads without a quorum.
    """
    harness = make_harness({100: 3})
    harness.join(100)
    harness.wait(harness.clerk.put("k", "old"))
    deposed = harness.depose(100)
    harness.wait(harness.clerk.put("k", "new"))
    harness.resume(deposed)
    answer = harness.request(deposed, KV_READ, READS.encode(Read(("k",))))
    assert isinstance(answer, NotLeading | Unsettled), answer
    harness.cluster.hub.heal()
    assert harness.wait(harness.clerk.get("k")) == "new"


@pytest.mark.slow
def test_a_new_leader_makes_progress_without_client_writes(make_harness: Any) -> None:
    """Scenario 10: the leader's log ends in an uncommitted entry of an earlier term, and no client writes. Its no-op
    commits the entry, reads are answered, and the next configuration is applied.

    Fails if ``become_leader`` appends no no-op.
    """
    # Every entry is in a checkpoint, else the group itself would write while it applies a configuration again.
    harness = make_harness({100: 3, 101: 3}, log_bytes_max=1)
    harness.join(100)
    harness.wait(harness.clerk.put("k", "v"))
    leader = harness.leader(100)
    followers = [name for name in harness.cluster.groups[100] if name != leader]
    harness.kill(*followers)
    writing = harness.clerk.put("k", "w", timeout=0.3).addErrback(lambda failure: failure.value)
    assert harness.wait(writing).definite is False
    harness.kill(leader)
    harness.start(leader, followers[0])
    assert harness.leader(100) == leader, "the longest log must win"
    assert harness.wait(harness.clerk.get("k"), seconds=1.0) == "w"
    harness.start(followers[1])
    assert harness.join(101).num == 2


# ── clients ────────────────────────────────────────────────────────────────────────────────────────


def test_a_group_of_one_answers_only_after_its_save(make_harness: Any) -> None:
    """Hazard 17: while its disk hangs, a single server acknowledges nothing.

    Fails if the replica continues without waiting for the save.
    """
    harness = make_harness({100: 1})
    harness.join(100)
    harness.wait(harness.clerk.append("k", "a"))
    (name,) = harness.cluster.groups[100]
    log_disk = harness.cluster.disks(name)[0]
    log_disk.stalled = True
    appending = harness.clerk.append("k", "b", timeout=TIMEOUT_SECONDS)
    harness.world.run_for(5)
    assert not appending.called
    log_disk.resume()
    harness.wait(appending)
    assert harness.wait(harness.clerk.get("k")) == "ab"


@pytest.mark.slow
def test_a_get_sent_to_the_old_owner_is_executed_by_the_new_one(make_harness: Any) -> None:
    """Scenario 19: a Clerk with an old configuration asks the old owner, gets WrongGroup, and reads from the new owner.

    Fails if ``GroupMachine`` reads without checking whether it serves the shard, or if a Clerk takes WrongGroup for an
    absent key.
    """
    harness = make_harness({100: 3, 101: 3})
    harness.join(100)
    late = harness.cluster.clerk("late")
    harness.wait(late.put("k", "old"))
    harness.join(101)
    harness.wait(harness.admin.move(shard_of("k", SHARDS), 101))
    assert harness.cluster.settle()
    harness.wait(harness.clerk.put("k", "new"))
    served = dict(harness.cluster.hub.traffic.served)
    assert harness.wait(late.get("k")) == "new"
    asked = {name for name, count in harness.cluster.hub.traffic.served.items() if count > served.get(name, 0)}
    assert asked & {*harness.cluster.endpoints(100)} and asked & {*harness.cluster.endpoints(101)}


# ── configurations ─────────────────────────────────────────────────────────────────────────────────


@pytest.mark.long
def test_a_move_continues_under_every_new_leader(make_harness: Any) -> None:
    """Scenario 27: while five shards move, in several chunks each, the leaders of both groups are killed repeatedly.
    Each new leader derives the remaining work from the state, and every value arrives.

    Fails if ``GroupMachine.tasks`` omits pulls that have begun.
    """
    harness = make_harness({100: 3, 101: 3}, log_bytes_max=100_000)
    harness.join(100)
    values = {f"key {number}": chr(ord("A") + number) * 120_000 for number in range(40)}
    for key, value in values.items():
        harness.wait(harness.clerk.put(key, value))
    harness.wait(harness.admin.join({101: harness.cluster.endpoints(101)}))
    killed = 0
    while harness.cluster.unfinished_work() and killed < 8:
        harness.world.run_for(0.03)
        leader = harness.cluster.leader((100, 101)[killed % 2])
        if leader in harness.cluster.alive:
            harness.kill(leader)
            killed += 1
            harness.world.run_for(0.5)
            harness.start(leader)
    assert killed >= 4, "the move ended too early"
    assert harness.cluster.settle()
    assert {gid: harness.cluster.machine(harness.leader(gid)).status().shards for gid in (100, 101)} == {
        100: 5,
        101: 5,
    }
    for key, value in values.items():
        assert harness.wait(harness.clerk.get(key)) == value


# ── controller ─────────────────────────────────────────────────────────────────────────────────────


def test_queries_for_the_newest_configuration_need_a_quorum(make_harness: Any) -> None:
    """Scenario 43: neither a server that lags nor a deposed leader answers a query for the newest configuration with an
    old one.

    Fails if a leader confirms reads without a quorum.
    """
    harness = make_harness({100: 1}, controllers=3)
    assert harness.wait(harness.admin.query(-1)).num == 0
    deposed = harness.depose(CONTROLLERS)
    harness.wait(harness.admin.join({100: harness.cluster.endpoints(100)}))
    harness.resume(deposed)
    newest = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1))
    assert isinstance(harness.request(deposed, CTL_QUERY, newest), NotLeading | Unsettled)
    assert harness.cluster.machine(deposed).query(QueryConfiguration(-1)).configuration.num == 0, "this server must lag"
    assert isinstance(harness.request(deposed, CTL_QUERY, newest), NotLeading | Unsettled)
    assert harness.wait(harness.admin.query(-1)).num == 1
    harness.cluster.hub.heal()
    assert harness.wait(harness.cluster.controller_clerk("another").query(-1)).num == 1
    assert isinstance(harness.request(harness.leader(CONTROLLERS), CTL_QUERY, newest), ConfigurationAnswer)


@pytest.mark.long
def test_history_and_sessions_survive_a_restart_of_all_controllers(make_harness: Any) -> None:
    """Scenarios 44 and 46: configurations and administrators' sessions survive a restart of all controllers. A retried
    move, whose first answer was lost, creates no second configuration.

    Fails if the controllers' checkpoint omits the history or the sessions.
    """
    harness = make_harness({100: 1, 101: 1}, controllers=3, log_bytes_max=200)
    configurations = [harness.wait(harness.admin.query(0)), harness.join(100), harness.join(101)]
    for shard in range(SHARDS):
        configurations.append(harness.wait(harness.admin.move(shard, 201 - configurations[-1].shards[shard])))
    controllers = harness.cluster.groups[CONTROLLERS]
    for name in controllers:
        harness.cluster.hub.cut(name, "admin")
    moving = harness.admin.move(0, 201 - configurations[-1].shards[0], timeout=TIMEOUT_SECONDS)
    assert harness.world.run_until(lambda: harness.cluster.newest_configuration().num == len(configurations), 5)
    harness.wait(harness.clerk.configuration())
    harness.world.run_for(1.0)
    assert not moving.called
    harness.restart_all(CONTROLLERS)
    harness.cluster.hub.heal()
    assert harness.wait(moving).num == len(configurations)
    assert [harness.wait(harness.admin.query(num)) for num in range(len(configurations))] == configurations
    assert harness.wait(harness.admin.query(-1)).num == len(configurations)


# ── Python ─────────────────────────────────────────────────────────────────────────────────────────


def test_a_caller_may_change_its_lists_during_a_call(make_harness: Any) -> None:
    """Scenario 53: the caller may change its lists while a call is in progress.

    Fails if the request is built when it is sent, not when the method is called.
    """
    harness = make_harness({100: 1})
    endpoints = list(harness.cluster.endpoints(100))
    groups = {100: endpoints}
    joining = harness.admin.join(groups)
    endpoints.append("sim:nowhere")
    groups[101] = ["sim:nowhere"]
    assert harness.wait(joining).groups == {100: harness.cluster.endpoints(100)}
