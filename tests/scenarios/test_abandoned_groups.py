"""Abandoning a group loses only the writes that it had acknowledged (docs/internals/moving-shards.md)."""

from types import SimpleNamespace
from unittest.mock import patch

import pytest
from twisted.internet.defer import fail, succeed

from tests.scenarios.bank_cluster import STEPWISE
from tests.scenarios.joining_groups import joining_groups
from twisted_kv import Increment, LockHeld, OutcomeUnknown
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.interfaces import NotSent
from twisted_kv.operations.admin.lost_groups import find_loss, overflow_warning
from twisted_kv.operations.admin.restore import announce_revision, raise_revisions
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.operations.cluster_status.member_status import controller_status, server_status, to_wire
from twisted_kv.operations.cluster_status.problems import warning_lines
from twisted_kv.operations.cluster_status.report import ClusterReport, ConfigurationStatus, MemberStatus
from twisted_kv.state_machine.controller.moves import Moves

pytestmark = pytest.mark.slow
SOURCE, HEALTHY, LOST = 100, 101, 102
RESTORED = 1 << 48


@pytest.fixture
def store(tmp_path, knobs):
    with joining_groups(tmp_path, [SOURCE, HEALTHY, LOST], knobs=knobs) as opened:
        opened.clerk = opened.cluster.clerk("clerk")
        yield opened


def restore(store, announces=True):
    router = store.clerk.router
    if announces:
        store.run(announce_revision(store.admin, RESTORED, 10))
    store.run(raise_revisions(store.clerk, router.clock, router.network, RESTORED, 10))


def lose(store, gid=LOST):
    store.cluster.lose_group(gid)
    store.cluster.hub.heal()
    store.abandon(gid)


def serve_beside_the_frozen_copy(store, shard):
    """Move a shard from SOURCE to LOST, and keep the source from deleting its copy."""
    store.move(shard, LOST)
    store.wait_until(lambda: store.phases(LOST, shard) == ["serving"])
    store.partition(SOURCE, LOST)
    store.wait(0.1)
    assert store.phases(SOURCE, shard) == ["leaving"]


def write(store, key):
    store.run(store.clerk.put(key, "", timeout=30))
    return store.run(store.clerk.entry(key)).revision


def test_a_lock_from_a_restored_cluster_keeps_its_holder(store):
    shard = store.join(SOURCE, HEALTHY, LOST).shards.index(SOURCE)
    restore(store)
    held = store.clerk.lock(store.key(shard), ttl=300)
    store.run(held.acquire())
    serve_beside_the_frozen_copy(store, shard)
    lose(store)
    rival = store.cluster.clerk("rival").lock(store.key(shard), wait=20)
    with pytest.raises(LockHeld):
        store.run(rival.acquire())
    token = held.token
    store.run(held.release())
    store.run(rival.acquire())
    assert rival.token > token > RESTORED


@pytest.mark.parametrize("reports", [True, False], ids=["older tool", "group without the controllers"])
def test_revisions_continue_although_the_only_group_is_lost(store, reports):
    store.join(LOST)
    store.wait(1)
    if not reports:
        store.partition(LOST, 0)
    restore(store, announces=not reports)
    before = write(store, "key")
    store.wait(0.5)
    lose(store)
    store.join(SOURCE)
    again = write(store, "key")
    lose(store, SOURCE)
    store.join(HEALTHY)
    assert write(store, "key") > again > before > RESTORED


def test_a_shard_that_is_rescued_twice_after_one_loss_repeats_no_revision(store, monkeypatch):
    """It was to return to the lost group, in a move that cannot be canceled."""
    monkeypatch.setattr(Moves, "is_open", lambda *_: False)
    shard = store.join(SOURCE, HEALTHY, LOST).shards.index(LOST)
    store.wait(1)
    store.cluster.lose_group(LOST)
    store.partition(HEALTHY, 0)
    store.move(shard, SOURCE)
    store.wait(1)
    store.move(shard, LOST)
    store.move(shard, HEALTHY)
    store.abandon(LOST)
    store.wait_until(lambda: shard in store.machine(SOURCE).serving)
    before = store.machine(SOURCE).revisions([shard])
    store.cluster.hub.heal()
    store.wait_until(lambda: shard in store.machine(HEALTHY).serving)
    assert store.machine(HEALTHY).revisions([shard]) > before


@pytest.mark.parametrize(
    "begins",
    [  # Only stepwise commit stores a transaction before it is decided.
        pytest.param("before the move", marks=pytest.mark.knobs(**STEPWISE)),
        pytest.param("after the move", marks=pytest.mark.knobs(**STEPWISE), id="stepwise after the move"),
        "after the move",
    ],
)
def test_a_transaction_that_the_lost_group_has_committed_does_not_run_again(store, begins):
    """Its client never gets the response, and keeps retrying."""
    shards = store.join(SOURCE, HEALTHY, LOST).shards
    shard, payer, reader = shards.index(SOURCE), store.clerk, store.cluster.clerk("reader")
    paying, paid = store.key(shard), store.key(shards.index(HEALTHY))
    store.run(payer.put_many({paying: "0", paid: "0"}))
    store.wait(1)
    if begins == "before the move":
        store.partition(SOURCE, HEALTHY)
    else:
        serve_beside_the_frozen_copy(store, shard)
        store.run(payer.get(paying))
    transfer = payer.transact((), [Increment(paying, -5), Increment(paid, 5)], timeout=120)
    store.wait_until(lambda: store.machine(SOURCE if begins == "before the move" else LOST).cross_shard.coordinated())
    store.cluster.hub.partition(["clerk"], store.cluster.groups[LOST])
    if begins == "before the move":
        serve_beside_the_frozen_copy(store, shard)
    store.wait(1)
    assert store.run(reader.get(paid)) == "5"
    lose(store)
    with pytest.raises(OutcomeUnknown):
        store.run(transfer)
    assert store.run(reader.get_many([paying, paid])) == {paying: "0", paid: "5"}
    assert store.run(payer.transact((), [Increment(paying), Increment(paid)])).results == (1, 6)


def test_a_frozen_copy_that_will_not_fit_is_announced(tmp_path):
    with joining_groups(tmp_path, [SOURCE, HEALTHY, LOST], limits_memory=True) as store:
        store.cluster.capacities.update(dict.fromkeys(store.cluster.groups[HEALTHY], 1 << 20))
        store.join(SOURCE, HEALTHY, LOST)
        clerk = store.cluster.clerk("clerk")
        call_leader = LeaderPool(clerk.router.clock, clerk.router.random, clerk.router.network)
        for shard in range(store.shards):
            store.move(shard, SOURCE)
        store.wait(3)
        assert store.run(overflow_warning(store.admin, call_leader, LOST, 10)) == ""
        store.run(clerk.put_many({store.key(shard): "x" * 1_000_000 for shard in range(store.shards)}))
        store.cluster.lose_group(LOST)
        assert f"group {HEALTHY} would have" in store.run(overflow_warning(store.admin, call_leader, LOST, 10))


def status_lines(store):
    """Return the messages of ``twisted-kv status``."""
    cluster, statuses = store.cluster, {}
    for gid, names in cluster.groups.items():
        for name, endpoint in zip(names, cluster.endpoints(gid), strict=True):
            if name in cluster.alive:
                member = cluster.running(name).member
                statuses[endpoint] = to_wire(server_status(member) if gid else controller_status(member))
    network = SimpleNamespace(ask=lambda at, *_, **__: succeed(statuses[at]) if at in statuses else fail(NotSent()))
    return warning_lines(store.run(StatusCollector(network, cluster.endpoints(0)).collect()))


def test_status_gives_no_advice_about_an_abandoned_group(store):
    shard = store.join(SOURCE, HEALTHY, LOST).shards.index(SOURCE)
    serve_beside_the_frozen_copy(store, shard)
    for gid in (SOURCE, LOST):
        store.cluster.lose_group(gid)
    store.cluster.hub.heal()
    store.move(shard, HEALTHY)
    store.wait(3)
    assert f"only group {LOST} has the data. Start its servers" in "".join(status_lines(store))
    store.abandon(LOST)
    [line] = [line for line in status_lines(store) if str(LOST) in line]
    assert line == f"group {LOST} was abandoned, and the other groups are still taking over shard {shard}"
    store.abandon(SOURCE)
    store.wait(10)
    assert status_lines(store) == []
    lose(store, HEALTHY)
    assert status_lines(store) == ["6 shards belong to no group"]


def test_a_retired_source_is_not_awaited(store):
    store.join(SOURCE, HEALTHY, LOST)
    store.wait(1)
    shards = store.leave(SOURCE).shards
    store.wait(2)
    store.cluster.lose_group(SOURCE)
    store.cluster.lose_group(LOST)

    async def collect(_):
        groups = {HEALTHY: [MemberStatus.combined(store.machine(HEALTHY).status())]}
        return ClusterReport(controller=[], groups=groups, config=ConfigurationStatus(), unreachable=[])

    with patch.object(StatusCollector, "collect", collect):
        loss = store.run(find_loss(store.admin, None, ["controller"], LOST, 10))
    assert (loss.emptied, loss.unknown) == ([shard for shard, gid in enumerate(shards) if gid == LOST], {})
    lose(store)
    assert store.run(store.clerk.count()) == 0
