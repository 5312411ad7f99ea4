"""The checks of the recovery after faults."""

import pytest

from twisted_kv.consensus.types import TransferLeadership
from twisted_kv.simulation.checkers.checkers import EQUAL_DIGESTS, LITTLE_IDLE_TRAFFIC, ONE_ELECTION, SETTLES
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.cluster.cluster import Cluster, ClusterOptions
from twisted_kv.simulation.runner import recovery
from twisted_kv.simulation.runner.recovery import GRACE_SECONDS, RecoveryPhase, RecoveryTimeout
from twisted_kv.simulation.world.world import World
from twisted_kv.transport.protocol import PEER_STEP


class RecoverySetup:
    """A cluster with one group, and a key that was written."""

    def __init__(self, path, members=3):
        self.world = World(1)
        self.cluster = Cluster(self.world, str(path), ClusterOptions(3, {100: members}))
        self.cluster.checker.now = self.world.clock.seconds
        self.history = CallHistory()
        self.wrong = []
        self.recovery = RecoveryPhase(self.world, self.cluster, {100}, self.history, self.wrong)
        self.recovery.form_cluster()
        clerk = self.cluster.clerk("clerk")
        done = clerk.put("k", "v", timeout=5)
        assert self.world.run_until(lambda: done.called, 10)
        self.history.succeeded(self.history.begin("clerk", "put", "k", "v", 0.0), None)

    def end(self):
        for name in self.cluster.alive:
            self.cluster.kill(name)


@pytest.fixture
def env(tmp_path):
    env = RecoverySetup(tmp_path)
    yield env
    env.end()


def test_a_majority_is_enough_for_everything(env: RecoverySetup):
    """The other members of each group and of the controllers are down or isolated."""
    healed = env.recovery.isolate_minorities(["clerk"])
    assert {gid: len(names) for gid, names in healed.items()} == {0: 2, 100: 2}
    env.recovery.check_recovery([], healed)
    assert env.recovery.final_values == {"k": "v"}
    assert env.wrong == []
    digests = {env.cluster.machine(name).digest() for name in healed[100]}
    assert len(digests) == 1


@pytest.mark.slow
def test_each_configuration_gets_time_for_the_histories_that_it_can_move(env: RecoverySetup, monkeypatch):
    clerk = env.cluster.clerk("watcher")
    clerk.watch("k")
    env.world.run_for(1.0)
    for value in "abc":  # three new values, and two previous ones
        clerk.put("k", value * (recovery.HISTORY_BYTES_PER_SECOND // 2))
    env.world.run_for(1.0)
    monkeypatch.setattr(env.cluster, "configurations_left", lambda _: 2)
    monkeypatch.setattr(env.cluster, "unfinished_work", lambda _: "a move")
    with pytest.raises(RecoveryTimeout, match=f" {20 + 2 * (1 + 2)}.0 s later: a move"):
        env.recovery.check_equal(env.cluster.groups)


def test_the_other_members_are_down_or_isolated(env: RecoverySetup):
    healed = env.recovery.isolate_minorities([])
    for gid, names in env.cluster.groups.items():
        for name in set(names) - set(healed[gid]):
            assert name in env.cluster.dead or all(env.cluster.hub.is_cut(name, other) for other in healed[gid])


def test_wiped_members_are_no_part_of_a_majority(tmp_path):
    env = RecoverySetup(tmp_path, members=5)
    for name in ("g100-2", "g100-4"):
        env.cluster.wipe(name)
        env.cluster.restart(name)
    healed = env.recovery.isolate_minorities([])
    assert healed[100] == ["g100-1", "g100-3", "g100-5"]
    env.end()


@pytest.mark.slow
def test_without_a_majority_there_is_no_recovery(env: RecoverySetup):
    for name in env.cluster.groups[100][:2]:
        env.cluster.kill(name)
    with pytest.raises(RecoveryTimeout) as stuck:
        env.recovery.check_recovery([], {100: env.cluster.groups[100][2:]})
    assert stuck.value.violation.checker == SETTLES
    assert "g100-3" in str(stuck.value)


@pytest.mark.parametrize(
    ("elections", "booted", "is_violation"),
    [
        ([], 0.0, False),
        ([GRACE_SECONDS + 1], 0.0, False),
        ([GRACE_SECONDS / 2, GRACE_SECONDS + 1], 0.0, False),
        ([GRACE_SECONDS + 1, GRACE_SECONDS + 2], 0.0, True),
        ([GRACE_SECONDS + 1, GRACE_SECONDS + 2], 1.5, False),
    ],
)
def test_one_election_is_permitted_after_the_grace_time(env: RecoverySetup, elections, booted, is_violation):
    """The restart of a member extends the grace time."""
    now = env.world.clock.seconds()
    env.recovery._started_at = now
    env.cluster.checker.elections += [(now + seconds, 100) for seconds in elections]
    env.cluster.checker.boots["g100-2"] = now + booted
    env.recovery._check_elections(env.cluster.groups)
    assert [violation.checker for violation in env.wrong] == [ONE_ELECTION] * is_violation


@pytest.mark.pure
def test_different_replicas_are_named(env: RecoverySetup):
    env.world.run_for(1.0)  # until all controllers have applied the group's reports
    env.cluster.machine("g100-2").digest = lambda: 1
    env.recovery._compare_digests(env.cluster.groups)
    assert env.wrong[0].checker == EQUAL_DIGESTS
    assert "g100-2" in env.wrong[0].text


@pytest.mark.parametrize(("rate", "is_violation"), [(24, False), (26, True)])
def test_an_idle_cluster_sends_few_messages(env: RecoverySetup, monkeypatch, rate, is_violation):
    """The number of messages is divided by the number of all members, including rivals, which also send messages."""
    groups = {**env.cluster.groups, -100: ["rival100-1", "rival100-2"]}
    monkeypatch.setattr(Cluster, "groups", groups)
    monkeypatch.setattr(env.recovery, "_terms", dict)
    members = sum(map(len, groups.values()))
    messages = {PEER_STEP: 0}
    monkeypatch.setattr(env.cluster.hub.traffic, "attempts", messages)
    send_messages = lambda seconds: messages.update({PEER_STEP: int(rate * members * seconds)})  # noqa: E731
    monkeypatch.setattr(env.world, "run_for", send_messages)
    env.recovery.check_idle()
    assert [violation.checker for violation in env.wrong] == [LITTLE_IDLE_TRAFFIC] * is_violation


@pytest.mark.slow
@pytest.mark.parametrize(("stops", "is_violation"), [(True, False), (False, True)])
def test_a_server_that_is_still_stopping_may_cause_an_election(env: RecoverySetup, stops, is_violation):
    """It may stop a few seconds after the last fault."""
    leader, clock = env.cluster.leader(100), env.world.clock
    clock.callLater(1.0, lambda: env.cluster.replica(leader).step(TransferLeadership()))
    if stops:
        clock.callLater(3.5, env.cluster.kill, leader)
        clock.callLater(4.0, env.cluster.restart, leader)
    env.recovery.check_idle()
    assert [violation.checker for violation in env.wrong] == [ONE_ELECTION] * is_violation
