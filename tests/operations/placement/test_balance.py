"""The exchange of shards for the sake of load."""

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.operations.placement.balance import ShardLoad, find_imbalance
from twisted_kv.state_machine.configuration import empty_configuration
from twisted_kv.state_machine.controller.config_changes import apply_change, moved_shards
from twisted_kv.state_machine.controller_commands import Exchange, Join, Move, Readdress

GB = 10**9


def balanced(owners, loads, pinned=frozenset()):
    owners = [*owners]
    for _ in range(4 * len(owners)):
        found = find_imbalance(owners, loads, pinned)
        if found is None or not found.shards:
            return owners
        first, second = found.shards
        owners[first], owners[second] = owners[second], owners[first]
    raise AssertionError("the exchanges do not end")


@given(st.integers(0, 2**32))
def test_exchanges_end_and_keep_numbers_and_pinned_shards(seed):
    random = Random(seed)
    groups, shards = random.randint(1, 6), random.randint(6, 40)
    owners = [1 + shard % groups for shard in range(shards)]
    loads = [ShardLoad(GB * random.paretovariate(1), 100 * random.paretovariate(1)) for _ in owners]
    pinned = {*random.sample(range(shards), 3)}
    after = balanced(owners, loads, pinned)
    assert sorted(after) == sorted(owners) and all(after[shard] == owners[shard] for shard in pinned)


def test_bytes_are_spread():
    owners, loads = [1] * 32 + [2] * 32, [ShardLoad(3 * GB)] * 32 + [ShardLoad(GB)] * 32
    after = balanced(owners, loads)
    assert sum(load.size_bytes for load, gid in zip(loads, after, strict=True) if gid == 1) <= 1.2 * 64 * GB


def test_a_nearly_idle_cluster_is_left_alone():
    assert find_imbalance([1, 1, 2, 2], [ShardLoad(1000, 10)] * 2 + [ShardLoad()] * 2, frozenset()) is None


def test_a_shard_is_blamed_only_if_it_has_most_of_the_load():
    owners, idle = [1] * 5 + [2] * 5, [ShardLoad()] * 5
    for hottest, where in [(110, "spread over several shards"), (500, "most of them in shard 0")]:
        loads = [ShardLoad(0, hottest), *[ShardLoad(0, 100)] * 4, *idle]
        found = find_imbalance(owners, loads, {*range(5)})
        assert (
            found.text == f"group 1 has 2.0 times the mean of requests, {where}, and no exchange of shards would help"
        )


def history_of(*changes):
    history = [empty_configuration(6)]
    for change in changes:
        history.append(apply_change(history[-1], change))
    return history


JOINS = Join(((1, ("a",)),)), Join(((2, ("b",)),))


def test_only_a_move_pins_a_shard():
    history = history_of(*JOINS, Move(0, 2), Exchange(1, 5, 3), Readdress(1, ("c",)))
    assert history[-1].shards == (2, 2, 1, 2, 2, 1) and moved_shards(history[-1], history) == {0}


def test_an_exchange_that_was_chosen_from_an_older_configuration_is_refused():
    newest = history_of(*JOINS)[-1]
    assert "configuration 2 was created meanwhile" in apply_change(newest, Exchange(0, 5, 1)).text
    assert apply_change(newest, Exchange(0, 6, 2)).error == "NoSuchShard"
    assert apply_change(newest, Exchange(0, 1, 2)) is newest
