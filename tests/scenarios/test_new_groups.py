"""A new group skips old configurations, but none that concerns its gid."""

import pytest

from tests.scenarios.joining_groups import joining_groups


@pytest.fixture
def store(tmp_path):
    """Group 101 is down, and has applied no configuration. Group 100 has two shards."""
    with joining_groups(tmp_path, [100, 101], shards=2) as store:
        store.cluster.kill(*store.cluster.groups[101])
        store.join(100)
        yield store


def add_configurations(store, count):
    for number in range(count):
        store.run(store.admin.readdress(100, [*store.cluster.endpoints(100), f"sim:unused{number}"]))


def start_new_group(store):
    (name,) = store.cluster.groups[101]
    store.cluster.restart(name)
    return name


@pytest.mark.slow
def test_a_new_group_does_not_replay_old_configurations(store):
    add_configurations(store, 60)
    clerk, name = store.cluster.clerk("client"), start_new_group(store)
    store.run(clerk.put(key := store.key(1), "x"))
    joined = store.join(101)
    store.wait_until(lambda: 1 in store.machine(101).serving)
    assert joined.num > 60 and store.cluster.replica(name).applied < 20 and store.run(clerk.get(key)) == "x"
    assert store.run(store.admin.query(30)).num == 30


@pytest.mark.slow
def test_a_group_that_joined_while_it_was_down_skips_only_the_earlier_ones(store):
    add_configurations(store, 10)
    store.join(101)
    add_configurations(store, 10)
    start_new_group(store)
    store.wait_until(lambda: 1 in store.machine(101).serving and store.machine(101).configuration.num == 22)
