"""A destination that dies in any phase of a move takes no shard offline before the freeze, and none for ever."""

from contextlib import contextmanager
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from twisted.internet.defer import ensureDeferred, succeed

from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv import Increment, Unavailable
from twisted_kv.client.controller_clerk import abandon_group
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.lost_groups import find_loss
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.operations.cluster_status.report import ClusterReport, ConfigurationStatus, MemberStatus
from twisted_kv.replica.tasks.freeze_barrier import STALLED_SECONDS
from twisted_kv.replica.tasks.group_tasks import GroupTasks
from twisted_kv.replica.tasks.reconciler import NotReady
from twisted_kv.replica.tasks.shard_pulls import ShardPulls
from twisted_kv.state_machine.controller.moves import Moves
from twisted_kv.state_machine.key_shards import shard_of

SHARDS = 6
SOURCE, THIRD, DESTINATION = 100, 101, 102
pytestmark = pytest.mark.slow


class Store:
    """All shards are at SOURCE and THIRD. The shard of ``tag`` is at SOURCE, and needs several chunks."""

    def __init__(self, cluster):
        self.cluster, self.clerk, self.admin = cluster, cluster.clerk(), cluster.controller_clerk()
        for shard in range(SHARDS):
            cluster.run(self.admin.move(shard, (SOURCE, THIRD)[shard % 2]))
        cluster.settle()
        self.tag, self.other = [next(f"{{{n}}}" for n in range(99) if shard_of(str(n), SHARDS) == at) for at in (0, 1)]
        self.values = {f"{self.tag}{number}": str(number % 10) * 20_000 for number in range(40)}
        cluster.run(self.clerk.put_many(self.values))
        self.transfers = 0

    def copies(self, gid, shard=0):
        leader = self.cluster.leader(gid)
        copies = self.cluster.member(leader).machine.shards_status() if leader else ()
        return [copy for copy in copies if copy["shard"] == shard]

    def phases(self, gid, shard=0):
        return [copy["phase"] for copy in self.copies(gid, shard)]

    def wait_until(self, condition, seconds=30):
        assert self.cluster.pass_until(condition, seconds)

    def kill_destination_when(self, phase):
        conditions = {
            "before": lambda: True,
            "copying": lambda: any(copy.get("chunk") for copy in self.copies(DESTINATION)),
            "frozen": lambda: self.phases(SOURCE) == ["leaving"],
        }
        if phase != "before":
            self.cluster.run(self.admin.move(0, DESTINATION))
        self.wait_until(conditions[phase])
        self.cluster.kill(*self.cluster.groups[DESTINATION])
        self.cluster.run(self.admin.move(0, DESTINATION))

    def transfer(self):
        steps = [Increment(self.tag + "n", 1), Increment(self.other + "n", -1)]
        self.transfers += 1
        assert [*self.cluster.run(self.clerk.transact((), steps)).results] == [self.transfers, -self.transfers]

    def check_values(self):
        assert self.cluster.run(self.cluster.clerk().get_many(self.values)) == self.values

    def find_loss(self, gid=DESTINATION):
        inner = self.cluster._open_cluster

        async def collect(_):
            alive = {each: [*{*self.cluster.groups[each]} & {*inner.alive}] for each in (SOURCE, THIRD, DESTINATION)}
            groups = {
                each: [MemberStatus.combined(inner.machine(name).status()) for name in alive[each]] for each in alive
            }
            return ClusterReport(controller=[], groups=groups, config=ConfigurationStatus(), unreachable=[])

        with patch.object(StatusCollector, "collect", collect):
            return self.cluster.run(ensureDeferred(find_loss(self.admin, None, ["controller"], gid, 10)))

    def abandon(self):
        member = self.cluster.run(self.admin.query(1)).member(DESTINATION)
        self.cluster.run(abandon_group(self.admin, member, 30))


@contextmanager
def opened(seed=1, members=1, consensus="raft", **named):
    with InspectedCluster(
        seed, groups=3, members=members, controllers=1, shards=SHARDS, consensus=consensus, **named
    ) as cluster:
        cluster.network(delay=(0.002, 0.004))
        yield Store(cluster)


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("phase", ["before", "copying"])
@pytest.mark.parametrize("change", ["back", "redirect", "leave"])
def test_a_move_is_cancelled_without_a_failed_call(change, phase, consensus):
    with opened(members=3, consensus=consensus) as store:
        cluster, admin = store.cluster, store.admin
        store.kill_destination_when(phase)
        store.transfer()
        cluster.pass_time(12)
        changing = admin.leave([DESTINATION]) if change == "leave" else admin.move(0, SOURCE + (change == "redirect"))
        owner = cluster.run(changing).shards[0]
        while store.phases(owner) != ["serving"]:
            store.transfer()
        store.check_values()
        cluster.heal()
        cluster.settle()
        assert store.phases(DESTINATION) == []
        store.transfer()


def test_a_dead_destination_delays_no_other_move():
    with opened() as store:
        store.kill_destination_when("copying")
        store.cluster.run(store.admin.move(1, SOURCE))
        store.cluster.run(store.admin.move(2, THIRD))
        store.wait_until(lambda: store.phases(SOURCE, 1) == store.phases(THIRD, 2) == ["serving"], 3)
        store.cluster.pass_time(30)
        assert store.phases(SOURCE) == ["handing"]
        store.transfer()


@pytest.mark.parametrize("change", ["none", "back", "redirect", "twice"])
def test_abandoning_serves_the_frozen_copy_again(change):
    with opened() as store:
        cluster, admin = store.cluster, store.admin
        store.transfer()
        revision = cluster.run(store.clerk.entry(store.tag + "n")).revision
        store.kill_destination_when("frozen")
        for gid in {"none": (), "back": (SOURCE,), "redirect": (THIRD,), "twice": (THIRD, SOURCE)}[change]:
            cluster.run(admin.move(0, gid))
        with pytest.raises(Unavailable):
            cluster.run(store.clerk.get(store.tag + "0", timeout=5))
        store.abandon()
        store.check_values()
        store.transfer()
        assert cluster.run(store.clerk.entry(store.tag + "n")).revision > revision + (1 << 32)
        store.wait_until(lambda: sorted(store.phases(SOURCE) + store.phases(THIRD)) == ["serving"])


def test_a_watch_begins_again_when_its_shard_is_rescued():
    with opened() as store:
        cluster, watch = store.cluster, store.clerk.watch(key=store.tag + "n")
        cluster.run(watch.started)
        store.transfer()
        assert cluster.run(watch.next()).value == "1"
        store.kill_destination_when("frozen")
        store.abandon()
        assert cluster.run(watch.next()).resync
        for _ in range(3):
            store.transfer()
        while cluster.run(watch.next()).value != "4":
            pass


@pytest.mark.parametrize("answers", [0, 1])
def test_an_abandoned_group_never_serves_a_rescued_shard(answers):
    """Its server returns, and loses the controllers after so many answers. An old Clerk can reach only that server."""
    with opened() as store:
        cluster, old, key = store.cluster, store.cluster.clerk(), store.tag + "0"
        inner, (server,) = cluster._open_cluster, cluster.groups[DESTINATION]
        cluster.run(store.admin.move(0, DESTINATION))
        store.wait_until(lambda: store.phases(SOURCE) == ["leaving"])
        cluster.partition(cluster.groups[SOURCE], cluster.controllers)  # so the source keeps its frozen copy
        assert cluster.run(old.get(key)) == store.values[key]
        cluster.kill(server)
        inner.hub.heal()
        cluster.partition([old.name], {*cluster.servers} - {server})
        store.abandon()
        cluster.run(store.clerk.put(key, "new"))
        inner.expect_removal(server)
        inner.checker.excluded.add(server)  # its state may have the shard, as long as no client sees it
        cluster.restart(server)
        if answers:
            store.wait_until(lambda: server in cluster.dead or inner.replica(server) is not None)
        cluster.partition([server], {*cluster.servers} - {server})
        with pytest.raises(Unavailable):
            cluster.run(old.get(key, timeout=20))


@pytest.mark.parametrize("share", [0.2, 0.5, 0.8])
def test_a_new_group_that_dies_during_the_copy_of_many_shards_has_none_of_them(share):
    with InspectedCluster(1, groups=2, members=1, controllers=1, shards=64) as cluster:
        clerk, admin, inner = cluster.clerk(), cluster.controller_clerk(), cluster._open_cluster
        cluster.run(admin.leave([THIRD]))
        values = {f"k{number}": "v" * 100 for number in range(640)}
        cluster.run(clerk.put_many(values))
        cluster.settle()
        cluster.pass_time(5)  # until all have the feature level
        cluster.run(admin.join({THIRD: cluster.endpoints[THIRD]}))
        assert cluster.pass_until(lambda: inner.machine(cluster.leader(THIRD)).status().keys > share * 320, 30)
        cluster.kill(*cluster.groups[THIRD])
        assert cluster.run(clerk.get_many(values)) == values
        cluster.run(admin.leave([THIRD]))
        cluster.run(clerk.put_many(values))


@pytest.mark.parametrize("order", ["drain", "parked"])
def test_the_shards_of_a_source_that_has_left_do_not_wait_for_a_large_one(order):
    with InspectedCluster(1, groups=2, members=1, controllers=1, shards=SHARDS) as cluster:
        admin, inner = cluster.controller_clerk(), cluster._open_cluster
        cluster.run(admin.leave([THIRD]))
        cluster.run(cluster.clerk().put_many({f"{{large}}{number}": "v" * 100_000 for number in range(60)}))
        cluster.settle()
        cluster.pass_time(5)  # until all have the feature level
        steps = [lambda: admin.join({THIRD: cluster.endpoints[THIRD]}), lambda: admin.leave([SOURCE])]
        for step in steps if order == "drain" else reversed(steps):
            cluster.run(step())
        assert cluster.pass_until(lambda: len(inner.machine(cluster.leader(THIRD)).serving) >= SHARDS - 1, 30)
        assert inner.machine(cluster.leader(THIRD)).status().keys < 30


def test_a_dead_source_delays_the_shards_of_another_one_only_briefly():
    with opened() as store:
        cluster = store.cluster
        cluster.run(store.admin.leave([DESTINATION]))
        cluster.settle()
        cluster.kill(*cluster.groups[THIRD])
        after = cluster.run(store.admin.join({DESTINATION: cluster.endpoints[DESTINATION]}))
        arriving = {after.sources[shard].gid: shard for shard, gid in enumerate(after.shards) if gid == DESTINATION}
        assert arriving.keys() == {SOURCE, THIRD}
        store.wait_until(lambda: store.phases(DESTINATION, arriving[SOURCE]) == ["serving"], STALLED_SECONDS + 1)


def test_a_shard_that_only_the_abandoned_group_had_starts_empty():
    with opened() as store:
        cluster = store.cluster
        cluster.run(store.admin.move(0, DESTINATION))
        cluster.settle()
        cluster.kill(*cluster.groups[DESTINATION])
        store.abandon()
        assert cluster.run(store.clerk.count(store.tag, timeout=20)) == 0


def test_empty_servers_at_the_addresses_of_an_abandoned_group_delay_no_rescue():
    with opened() as store:
        cluster = store.cluster
        store.kill_destination_when("frozen")
        for name in cluster.groups[DESTINATION]:
            cluster._open_cluster.checker.excluded.add(name)  # they have another log
            cluster._open_cluster.wipe(name)
        cluster.restart(*[name for name in cluster.groups[DESTINATION] if name in cluster.dead])
        cluster.pass_time(5)
        store.abandon()
        store.check_values()


def test_a_copy_whose_deletion_only_the_abandoned_group_would_request_is_deleted():
    with opened() as store:
        cluster, admin = store.cluster, store.admin
        cluster.run(admin.move(0, DESTINATION))
        store.wait_until(lambda: store.phases(DESTINATION) == ["serving"])
        cluster.kill(*cluster.groups[SOURCE])
        cluster.run(admin.move(0, THIRD))
        store.wait_until(lambda: store.phases(THIRD) == ["serving"] and not store.phases(DESTINATION))
        cluster.kill(*cluster.groups[DESTINATION])
        cluster.restart(*cluster.groups[SOURCE])
        cluster.pass_time(30)
        assert store.phases(SOURCE) == ["leaving"]
        store.abandon()
        store.wait_until(lambda: not store.phases(SOURCE))
        store.check_values()


@pytest.mark.parametrize("is_source_down", [False, True])
def test_the_losses_are_listed_before_a_group_is_abandoned(is_source_down):
    with opened() as store:
        cluster = store.cluster
        cluster.run(store.admin.move(1, DESTINATION))
        cluster.settle()
        for gid, refusal in ((DESTINATION, "is not lost"), (7, "there is no group 7")):
            with pytest.raises(CommandRefused, match=refusal):
                store.find_loss(gid)
        store.kill_destination_when("frozen")
        cluster.run(store.admin.move(3, DESTINATION))
        cluster.pass_time(2)
        if is_source_down:
            cluster.kill(*cluster.groups[SOURCE])
        loss = store.find_loss()
        assert (loss.served, loss.emptied) == ({THIRD: [3]}, [1])
        assert (loss.frozen, loss.unknown) == (({}, {SOURCE: [0]}) if is_source_down else ({SOURCE: [0]}, {}))
        assert ["ALL KEYS" in line for line in loss.lines()[:3]] == [False, is_source_down, True]
        store.abandon()
        with pytest.raises(CommandRefused, match="abandoned already"):
            store.find_loss()


def test_a_frozen_copy_is_listed_although_the_next_owner_is_down():
    with opened() as store:
        store.kill_destination_when("frozen")
        store.cluster.kill(*store.cluster.groups[THIRD])
        store.cluster.run(store.admin.move(0, THIRD))
        assert store.find_loss().frozen == {SOURCE: [0]}


def test_a_group_that_was_recovered_is_not_abandoned():
    with opened() as store:
        lost = store.cluster.run(store.admin.owner(DESTINATION)).identity
        recovered = SimpleNamespace(gid=DESTINATION, identity="new", former_identities=(lost,))
        store.admin.probe = lambda *_, **__: succeed({"somewhere": recovered})
        with pytest.raises(CommandRefused, match="recovered at somewhere"):
            store.find_loss()


def test_a_group_that_runs_is_not_abandoned():
    with opened() as store, pytest.raises(Exception, match="is not lost"):
        store.abandon()


@pytest.mark.parametrize("seed", range(4))
def test_unfrozen_shards_stay_available_while_configurations_keep_changing(seed):
    random = Random(seed)
    with opened(seed) as store:
        cluster, admin = store.cluster, store.admin
        store.kill_destination_when(random.choice(["before", "copying"]))
        lease, watch = cluster.run(store.clerk.lease(ttl=30)), store.clerk.watch(key=store.tag + "n")
        cluster.run(watch.started)
        cluster.run(store.clerk.put(store.tag + "leased", "", lease=lease))
        for _ in range(12):
            cluster.run(admin.move(random.choice([0, 0, 1]), random.choice([SOURCE, THIRD, DESTINATION])))
            cluster.pass_time(random.choice([0, 0.02, 0.1, 1]))
            store.transfer()
            assert cluster.run(watch.next()).value == str(store.transfers)
        cluster.run(admin.leave([DESTINATION]))
        store.check_values()
        assert not lease.is_lost and cluster.run(store.clerk.get(store.tag + "leased")) == ""


def test_only_the_first_shards_of_an_abandoned_group_wait_for_a_timeout():
    with InspectedCluster(1, groups=2, members=1, controllers=1, shards=64) as cluster:
        admin = cluster.controller_clerk()
        cluster.pass_time(5)  # until all have the feature level
        cluster.kill(*cluster.groups[THIRD])
        cluster.run(abandon_group(admin, cluster.run(admin.query()).member(THIRD), 30))
        assert cluster.run(cluster.clerk().count("", timeout=6)) == 0


@pytest.mark.parametrize("call", ["get", "transaction", "scan"])
def test_the_source_is_found_while_the_new_owner_still_names_the_dead_destination(monkeypatch, call):
    async def stay_behind(tasks, _):
        if tasks._gid == THIRD:
            raise NotReady

    with opened() as store:
        store.kill_destination_when("before")
        store.cluster.pass_time(2)
        monkeypatch.setattr(GroupTasks, "_check_not_lost", stay_behind)
        store.cluster.run(store.admin.move(0, THIRD))
        clerk = store.cluster.clerk()
        if call == "get":
            store.check_values()
        elif call == "scan":
            assert store.cluster.run(clerk.count(store.tag)) == len(store.values)
        else:
            assert store.cluster.run(clerk.transact((), [Increment(store.other), Increment(store.tag)]))


def test_a_source_does_not_wait_for_an_abandoned_destination(monkeypatch):
    monkeypatch.setattr(Moves, "is_open", lambda *_: False)
    with opened(knobs=knobs_with(new_owner_seconds=60.0)) as store:
        store.kill_destination_when("before")
        store.wait_until(lambda: store.phases(SOURCE) == ["handing"])
        store.abandon()
        store.wait_until(lambda: store.phases(SOURCE) != ["handing"], 3)
        store.check_values()


def test_scans_and_watches_find_the_source_during_a_slow_copy(monkeypatch):
    async def copy_nothing(*_):
        raise NotReady

    with opened() as store:
        monkeypatch.setattr(ShardPulls, "_pull", copy_nothing)
        cluster, key = store.cluster, store.tag + "new"
        cluster.run(store.admin.move(0, DESTINATION))
        store.wait_until(lambda: store.phases(DESTINATION) == ["pulling"])
        assert cluster.run(cluster.clerk().count(timeout=2)) == len(store.values)
        change = cluster.start(cluster.clerk().watch(key).next())
        cluster.pass_time(2)
        cluster.run(store.clerk.put(key, "x"))
        assert cluster.run(change, 2).key == key and store.phases(DESTINATION) == ["pulling"]
