"""Links, disks and processors have speeds, and a light client is checked while something is slow, large or cut off."""

from functools import partial

import pytest
from twisted.internet.defer import Deferred, ensureDeferred

from tests.simulation.tcp_harness import LARGE, TcpSetup
from twisted_kv.consensus.types import Entry, Ready
from twisted_kv.replica.log.work_queue import WorkQueue, run_in_slices
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.simulation.runner.many_runs import plan_of, run_seed
from twisted_kv.simulation.runner.neighbours_run import NEIGHBOURS_PLANS, taking_time
from twisted_kv.simulation.workloads.neighbours import SCALE
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.keys.transaction_checks import check_steps
from twisted_kv.state_machine.slices import SLICE_WORK
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction


def test_the_connections_of_a_link_share_its_bandwidth():
    tcp = TcpSetup(Conditions(bytes_per_second=len(LARGE)))
    pairs = [tcp.connected(), tcp.connected()]
    began = tcp.world.clock.seconds()
    for client, _ in pairs:
        client.transport.write(LARGE)
    assert tcp.until(lambda: all(len(server.text) == len(LARGE) for _, server in pairs))
    assert 2.0 < tcp.world.clock.seconds() - began < 2.1


def test_a_save_takes_time_by_its_size(tmp_path):
    def save(ready):
        pass

    world = World(1)
    cluster = Cluster(world, str(tmp_path))
    disk, _ = cluster.disks("g100-1")
    disk.bytes_per_second = 1000
    saved = disk.run(partial(save, Ready(entries=(Entry(1, 1, (bytes(100), bytes(200))),))))
    assert world.run_until(lambda: saved.called, 1.0) and 0.3 < world.clock.seconds() < 0.31
    for name in cluster.alive:
        cluster.kill(name)


@pytest.mark.parametrize("has_queue", [True, False])
def test_counted_work_keeps_its_host_busy_slice_by_slice(has_queue):
    world, done, served = World(1), Deferred(), []
    clock, other = world.host("busy").clock, world.host("other").clock
    clock.set_processor(SLICE_WORK)
    work = (SLICE_WORK // 4 for _ in range(12))
    settings = taking_time(world.clock, 1).member
    if has_queue:
        clock.callLater(0, WorkQueue(clock, settings).add, work, done)
    else:
        clock.callLater(0, lambda: ensureDeferred(run_in_slices(work, clock, settings.machine)).chainDeferred(done))
    for each in (clock, other):
        each.callLater(0.5, lambda: served.append(world.clock.seconds()))
    assert world.run_until(lambda: done.called, 10.0)
    assert served == [0.5, 1.0] and 3.0 <= clock.seconds() < 3.01


@pytest.mark.long
@pytest.mark.parametrize("core", ["", "/paxos"])
@pytest.mark.parametrize("name", NEIGHBOURS_PLANS)
def test_light_calls_go_on_and_large_work_ends(name, core):
    for seed in (1, 2, 3):
        report = run_seed(seed, plan_of(name + core, seed))
        assert report.verdict == "ok", str(report)


@pytest.mark.long
def test_runs_of_one_seed_are_identical():
    first, other, again = [run_seed(seed, plan_of("neighbours", seed)).digest for seed in (1, 2, 1)]
    assert first == again != other


def test_checking_a_large_transaction_stalls_no_slow_leader():
    """A run makes processors a hundred times slower, so a step of half a slice would cause elections."""
    encoded = TRANSACTIONS.encode(Transaction((), tuple([Step("p", f"key{number}", "") for number in range(1000)]), ()))
    assert max(check_steps(None, encoded, 100, 0)) <= SLICE_WORK / 16
    scaled = taking_time(World(1).clock, SCALE).member.machine
    _decoding, *checking = check_steps(None, encoded, 100, 0, settings=scaled)
    assert max(checking) <= scaled.slice_work
