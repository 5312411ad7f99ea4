"""Every kind of call reaches a source that still serves a shard, whatever the destination is doing."""

import pytest
from twisted.internet.defer import ensureDeferred

from tests.scenarios.joining_groups import joining_groups
from twisted_kv import Increment, Put

pytestmark = pytest.mark.slow
HOME, SOURCE, DESTINATION = 100, 101, 102


def without_configuration(store):
    store.partition(DESTINATION, 0)
    store.join(HOME, SOURCE)
    store.wait(3)
    return store.shard_moving(SOURCE, DESTINATION)


def two_configurations_behind(store):
    shard = store.join(HOME, SOURCE, DESTINATION).shards.index(HOME)
    store.wait(3)
    store.partition(DESTINATION, 0)
    store.wait(3)
    store.move(shard, SOURCE)
    store.wait(3)
    store.move(shard, DESTINATION)
    return shard


def dead(store):
    store.join(HOME, SOURCE)
    store.wait(3)
    store.cluster.lose_group(DESTINATION)
    return store.shard_moving(SOURCE, DESTINATION)


def copying(store):
    store.join(HOME, SOURCE)
    store.wait(3)
    store.partition(SOURCE, DESTINATION)
    return store.shard_moving(SOURCE, DESTINATION)


def source_has_left_twice(store):
    store.join(HOME, SOURCE, DESTINATION)
    store.leave(SOURCE)
    store.wait(5)
    store.change_addresses(SOURCE)
    shard = store.join(SOURCE).shards.index(SOURCE)
    store.wait(5)
    store.partition(SOURCE, DESTINATION)
    store.move(shard, DESTINATION)
    store.leave(SOURCE)
    store.move(shard, DESTINATION)
    return shard


def source_gid_has_new_servers(store):
    shard = copying(store)
    store.leave(SOURCE)
    store.run(store.admin.join({SOURCE: ["sim:elsewhere"]}, identities={SOURCE: "other"}))
    store.move(shard, SOURCE)
    return shard


async def watch(clerk, key, _):
    changes = clerk.watch(key=key)
    await changes.started
    await clerk.put(key, "1")
    return (await changes.next()).value == "1"


async def lock(clerk, key, _):
    async with clerk.lock(key[1:-1]) as held:
        return held.token


CALLS = {
    "put": lambda clerk, key, _: clerk.put(key, "1"),
    "get": lambda clerk, key, _: clerk.get(key),
    "scan": lambda clerk, key, _: clerk.count(key),
    "scan of all shards": lambda clerk, *_: clerk.count(),
    "bulk write": lambda clerk, key, _: clerk.put_many({f"{key}{number}": "" for number in range(50)}),
    "transaction in the shard": lambda clerk, key, _: clerk.transact((), [Put(key + "a", ""), Put(key + "b", "")]),
    "as a participant": lambda clerk, key, other: clerk.transact((), [Increment(other), Increment(key)]),
    "as the coordinator": lambda clerk, key, other: clerk.transact((), [Increment(key), Increment(other)]),
    "atomic read": lambda clerk, key, other: clerk.get_many([other, key], atomic=True),
    "watch": lambda *arguments: ensureDeferred(watch(*arguments)),
    "lock": lambda *arguments: ensureDeferred(lock(*arguments)),
}


@pytest.mark.parametrize("shards", [6, 300])
@pytest.mark.parametrize(
    "prepare",
    [
        without_configuration,
        two_configurations_behind,
        dead,
        copying,
        source_has_left_twice,
        source_gid_has_new_servers,
    ],
)
def test_the_source_stays_reachable(tmp_path, prepare, shards):
    with joining_groups(tmp_path, [HOME, SOURCE, DESTINATION], shards) as store:
        shard = prepare(store)
        store.wait(5)
        key, other = store.tag(shard), store.tag(max(store.machine(HOME).serving))
        for number, (name, call) in enumerate(CALLS.items()):
            began = store.now
            store.run(call(store.cluster.clerk(f"clerk-{number}"), key, other))
            assert store.now - began < 4, name
        assert shard in store.machine(SOURCE).serving


def test_a_coordinator_with_an_old_configuration_follows_the_hints_to_the_source(tmp_path):
    with joining_groups(tmp_path, [HOME, SOURCE, DESTINATION, 103]) as store:
        owners = store.join(HOME, SOURCE, DESTINATION, 103).shards
        shard = owners.index(103)
        store.wait(3)
        store.partition(HOME, 0)
        store.partition(SOURCE, DESTINATION)
        for gid in (SOURCE, DESTINATION):
            store.wait(3)
            store.move(shard, gid)
        store.wait(3)
        steps = [Increment(store.key(owners.index(HOME))), Increment(store.key(shard))]
        assert store.run(store.cluster.clerk("clerk").transact((), steps)).succeeded


def test_a_transaction_on_untagged_keys_of_one_shard_reaches_the_source(tmp_path):
    with joining_groups(tmp_path, [HOME, SOURCE, DESTINATION]) as store:
        shard = without_configuration(store)
        steps = [Put(store.key(shard, prefix), "") for prefix in "abc"]
        assert store.run(store.cluster.clerk("clerk").transact((), steps)).succeeded
