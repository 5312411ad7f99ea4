"""Whole simulated clusters of production classes: calls, faults, restarts and moved shards."""

import pytest

from twisted_kv.errors import StartRefused
from twisted_kv.simulation.checkers.checkers import ONE_WRITER
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, SUPERVISOR_SECONDS, Cluster, ClusterOptions
from twisted_kv.simulation.nemesis.random_limits import Knobs
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.commands import READS, Done, Read
from twisted_kv.storage import directory
from twisted_kv.transport.protocol import ANSWERS, KV_READ, PEER_STEP, Outcomes


class ClusterSetup:
    """A cluster with joined groups, a Clerk and an administrator."""

    def __init__(self, path, seed=1, **shape):
        self.world = World(seed)
        self.cluster = Cluster(self.world, str(path), ClusterOptions(**shape))
        self.clerk = self.cluster.clerk("clerk")
        self.admin = self.cluster.controller_clerk("admin")
        gids = [gid for gid in self.cluster.groups if gid != CONTROLLERS]
        self.wait(self.admin.join({gid: self.cluster.endpoints(gid) for gid in gids}, timeout=30))
        assert self.cluster.settle()

    def wait(self, deferred, seconds=60):
        outcome = []
        deferred.addBoth(outcome.append)
        assert self.world.run_until(lambda: outcome, seconds)
        return outcome[0]

    def end(self):
        for name in self.cluster.alive:
            self.cluster.kill(name)
        assert self.cluster.checker.violations == []
        assert self.cluster.hub.handler_errors == []


@pytest.fixture
def harness(tmp_path):
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1)
    yield harness
    harness.end()


@pytest.mark.slow
def test_all_operations_of_clerks_and_administrators_work(tmp_path):
    harness = ClusterSetup(tmp_path)
    wait, clerk = harness.wait, harness.clerk
    assert wait(clerk.put("k", "v")) is None
    assert wait(clerk.append("k", "w")) is None
    assert wait(clerk.get("k")) == "vw"
    assert wait(clerk.put_hash("k", "x")) == "vw"
    assert wait(clerk.delete("k")) is True
    assert wait(clerk.get("k", None)) is None
    assert wait(harness.admin.leave([101])).shards == (100,) * 10
    assert wait(harness.admin.query(-1)).num == 2
    assert harness.cluster.settle()
    harness.end()


@pytest.mark.long
@pytest.mark.parametrize("controllers", ["raft", "paxos"])
def test_shards_move_between_raft_and_paxos_groups(tmp_path, controllers):
    """Rows, sessions and configurations do not depend on the consensus core. All shards move there and back."""
    harness = ClusterSetup(tmp_path, consensus={CONTROLLERS: controllers, 101: "paxos"})
    kinds = [harness.cluster.kind_of(harness.cluster.groups[gid][0]).name for gid in (CONTROLLERS, 100, 101)]
    assert kinds == [controllers, "raft", "paxos"]
    keys = [f"k{number}" for number in range(20)]
    for gid in (100, 101, 100):
        for shard in range(10):
            harness.wait(harness.admin.move(shard, gid))
        assert harness.cluster.settle()
        assert harness.cluster.machine(harness.cluster.leader(gid)).serving == frozenset(range(10))
        for key in keys:
            harness.wait(harness.clerk.append(key, f"<{gid}>"))
    assert {harness.wait(harness.clerk.get(key)) for key in keys} == {"<100><101><100>"}
    harness.end()


def test_acknowledged_writes_survive_the_death_of_all_members(harness: ClusterSetup):
    for number in range(20):
        assert harness.wait(harness.clerk.append("k", f"<{number}>")) is None
    for name in harness.cluster.alive:
        harness.cluster.kill(name)
    assert harness.cluster.alive == []
    harness.world.run_for(5)
    for name in harness.cluster.dead:
        harness.cluster.restart(name)
    assert harness.wait(harness.clerk.get("k")) == "".join(f"<{number}>" for number in range(20))


def test_a_group_serves_with_a_majority_and_not_without_one(harness: ClusterSetup):
    first, second, third = harness.cluster.groups[100]
    harness.cluster.kill(first)
    assert harness.wait(harness.clerk.put("k", "v", timeout=5)) is None
    harness.cluster.kill(second)
    assert harness.wait(harness.clerk.get("k", timeout=5)).value.retryable
    harness.cluster.restart(second)
    assert harness.wait(harness.clerk.get("k", timeout=5)) == "v"
    assert harness.cluster.alive == ["ctl-1", second, third]


def test_a_held_leader_answers_nothing_stale_when_it_goes_on(harness: ClusterSetup):
    """It still believes to be leader, and has a read waiting in its socket."""
    harness.wait(harness.clerk.put("k", "old"))
    leader = harness.cluster.leader(100)
    harness.cluster.pause(leader)
    assert harness.wait(harness.clerk.put("k", "new")) is None
    assert harness.cluster.leader(100) != leader
    reading = harness.cluster.hub.at(harness.world.host("reader")).call(
        f"sim:{leader}", KV_READ, READS.encode(Read(("k",))), 5.0
    )
    harness.world.run_for(0.1)
    assert harness.cluster.replica(leader).is_leader
    harness.cluster.resume(leader)
    answer = ANSWERS.decode(harness.wait(reading))
    assert not isinstance(answer, Outcomes) or answer.outcomes == (Done("new"),)


def test_a_wiped_member_comes_back_as_a_copy_and_votes_later(harness: ClusterSetup):
    """It counts for no quorum until it has caught up."""
    for number in range(5):
        harness.wait(harness.clerk.put(f"k{number}", "v"))
    wiped = harness.cluster.groups[100][0]
    harness.cluster.wipe(wiped)
    harness.cluster.restart(wiped)
    assert harness.world.run_until(lambda: harness.cluster.replica(wiped) is not None, 10)
    assert harness.cluster.replica(wiped).status().voter is False
    assert harness.cluster.without_disk(100) == [wiped]
    assert harness.cluster.settle()
    assert harness.cluster.replica(wiped).status().voter is True
    assert harness.cluster.without_disk(100) == []
    digests = {harness.cluster.machine(name).digest() for name in harness.cluster.groups[100]}
    assert len(digests) == 1
    harness.cluster.kill(harness.cluster.groups[100][1])
    assert harness.wait(harness.clerk.put("k0", "w")) is None, "two of three voters are a quorum"
    harness.cluster.restart(harness.cluster.groups[100][1])
    assert harness.wait(harness.clerk.put("k0", "x", timeout=5)) is None


def test_a_member_whose_disk_fails_stops_and_is_started_again(harness: ClusterSetup, logged_errors):
    """It acknowledges nothing more, and is restarted with what the disk contains."""
    leader = harness.cluster.leader(100)
    harness.cluster.disks(leader)[0].fails_after = 1.0
    assert harness.wait(harness.clerk.put("k", "v")) is None
    harness.world.run_until(lambda: leader in harness.cluster.dead, 5)
    harness.world.run_for(SUPERVISOR_SECONDS + 0.1)
    assert harness.cluster.dead == []
    assert harness.wait(harness.clerk.get("k")) == "v"
    assert logged_errors
    logged_errors.clear()


def test_a_leader_that_is_stopped_hands_over_without_failed_calls(harness: ClusterSetup):
    """No client has to wait for an election."""
    harness.wait(harness.clerk.put("k", "v"))
    leader = harness.cluster.leader(100)
    term = harness.cluster.replica(leader).soft_state.term
    harness.cluster.terminate(leader)
    assert "has got SIGTERM" in harness.cluster.unfinished_work()
    began = harness.world.clock.seconds()
    assert harness.world.run_until(lambda: leader in harness.cluster.dead, 1)
    assert harness.wait(harness.clerk.put("k", "w", timeout=1)) is None
    assert harness.world.clock.seconds() - began < 0.4, "an election timeout would be longer"
    assert harness.cluster.replica(harness.cluster.leader(100)).soft_state.term == term + 1
    harness.world.run_for(SUPERVISOR_SECONDS + 0.1)
    assert harness.cluster.dead == []


def test_an_unsettled_cluster_reports_the_reason(harness: ClusterSetup):
    assert harness.cluster.unfinished_work() == ""
    harness.wait(harness.clerk.put("k", "v"))
    leader = harness.cluster.leader(100)
    harness.cluster.kill(leader)
    assert "has no leader" in harness.cluster.unfinished_work()
    harness.cluster.wait_for_leader(100)
    assert "have applied different indexes" in harness.cluster.unfinished_work()


def test_an_idle_group_is_quiet(harness: ClusterSetup):
    """At most 60 messages per second between three servers."""
    before = harness.cluster.hub.traffic.attempts[PEER_STEP]
    harness.world.run_for(10)
    assert (harness.cluster.hub.traffic.attempts[PEER_STEP] - before) / 10 <= 60


@pytest.mark.long
def test_members_restart_after_a_power_failure_during_a_write(harness: ClusterSetup):
    for number in range(10):
        harness.wait(harness.clerk.append("k", f"<{number}>"))
    for name in harness.cluster.alive:
        harness.cluster.kill(name, torn=True)
    for name in harness.cluster.dead:
        harness.cluster.restart(name)
    assert harness.wait(harness.clerk.get("k")) == "".join(f"<{number}>" for number in range(10))
    assert harness.world.reached["torn write-ahead log harmless"] == 4
    assert harness.world.reached["whole group down"] == 2


@pytest.mark.slow
def test_a_member_with_flipped_bits_serves_no_damaged_data(tmp_path):
    """It refuses to start and returns with a new directory, or the bit was unused."""
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, log_bytes_max=2_000)
    for number in range(30):
        harness.wait(harness.clerk.put(f"k{number}", "v" * 50))
    name = harness.cluster.groups[100][0]
    flips = 0
    while "flipped bit refused" not in harness.world.reached:
        harness.cluster.flip_bit(name)
        harness.cluster.restart(name)
        flips += 1
        assert harness.cluster.settle()
        digests = {harness.cluster.machine(member).digest() for member in harness.cluster.groups[100]}
        assert len(digests) == 1
    assert flips < 30
    assert harness.world.reached["flipped bit refused"] == 1
    harness.end()


def test_damage_that_was_not_injected_is_an_error(harness: ClusterSetup):
    name = harness.cluster.groups[100][0]
    harness.cluster.kill(name)
    with open(f"{harness.cluster._by_name[name].path}/data.sqlite3", "r+b") as file:
        file.write(b"x" * 100)
    with pytest.raises(StartRefused):
        harness.cluster.restart(name)


def test_a_second_process_on_a_directory_is_refused(harness: ClusterSetup, monkeypatch):
    """A shared lock is detected as a violation."""
    wait, world = harness.wait, harness.world
    assert wait(harness.clerk.put("k", "v")) is None
    names = harness.cluster.groups[100]
    harness.cluster.pause(names[1])
    for name in names:
        harness.cluster.start_second_process(name)
    harness.cluster.resume(names[1])
    assert world.reached["second process refused"] == 3
    assert wait(harness.clerk.append("k", "w")) is None
    harness.cluster.kill(names[0])
    monkeypatch.setattr(directory.fcntl, "LOCK_EX", directory.fcntl.LOCK_SH)
    harness.cluster.restart(names[0])
    harness.cluster.start_second_process(names[0])
    assert [violation.checker for violation in harness.cluster.checker.violations] == [ONE_WRITER]
    harness.cluster.checker.violations.clear()


def test_members_of_one_process_start_and_stop_together(tmp_path):
    """As in kv-node: a controller and a group of one."""
    harness = ClusterSetup(tmp_path, groups={100: 1}, controllers=1, one_process=True)
    assert harness.wait(harness.clerk.put("k", "v")) is None
    harness.cluster.pause("g100-1")
    assert harness.cluster.is_paused("ctl-1")
    harness.cluster.resume("ctl-1")
    harness.cluster.kill("ctl-1", torn=True)
    assert harness.cluster.dead == ["ctl-1", "g100-1"]
    harness.cluster.restart("g100-1")
    assert harness.wait(harness.clerk.get("k")) == "v"
    harness.cluster.terminate("g100-1")
    assert harness.world.run_until(lambda: harness.cluster.dead, 20)
    assert harness.world.run_until(lambda: not harness.cluster.dead, 5)
    assert harness.wait(harness.clerk.get("k")) == "v"
    harness.end()


def test_a_second_group_with_the_same_gid_never_serves(tmp_path):
    """The first group has claimed the gid before."""
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, rivals={100: 3})
    harness.wait(harness.clerk.put("k", "v"))
    assert -100 not in harness.cluster.groups
    harness.cluster.start_rivals()
    harness.cluster.start_rivals()
    assert len(harness.cluster.groups[-100]) == 3
    assert harness.cluster.settle()
    assert harness.world.reached["another group of the gid"] == 1
    assert all(harness.cluster.machine(name).status().copies == 0 for name in harness.cluster.groups[-100])
    assert harness.wait(harness.clerk.get("k")) == "v"
    assert list(harness.cluster.addresses) == [100]
    harness.end()


def test_a_group_with_new_addresses_is_found_after_readdress(harness: ClusterSetup):
    harness.wait(harness.clerk.put("k", "v"))
    assert harness.cluster.settle()
    before = harness.cluster.addresses[100]
    harness.cluster.change_addresses(100)
    after = harness.cluster.addresses[100]
    assert not set(before) & set(after)
    assert "is listed at" in harness.cluster.unfinished_work()
    assert harness.wait(harness.clerk.get("k", timeout=20)) == "v"
    assert harness.cluster.newest_configuration().groups[100] == after
    harness.cluster.change_addresses(100)
    assert harness.cluster.settle()
    assert harness.wait(harness.clerk.get("k", timeout=20)) == "v"
    assert harness.world.reached["group readdressed"] >= 1


def test_the_speed_of_a_clock_is_the_same_after_a_restart(tmp_path):
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, knobs=Knobs(drift=0.5))
    names = harness.cluster.groups[100]

    def rates():
        before = [harness.cluster._running[name].host.clock.seconds() for name in names]
        harness.world.run_for(1)
        return [
            round(harness.cluster._running[name].host.clock.seconds() - earlier, 6)
            for name, earlier in zip(names, before, strict=True)
        ]

    first = rates()
    assert len(set(first)) == 3
    harness.cluster.kill(names[0])
    harness.cluster.restart(names[0])
    assert rates() == first
    harness.end()
