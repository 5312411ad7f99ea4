"""The tests of the Raft course, part 4B: sharding. Three controllers and three groups of three servers, ten shards.

All servers run from the start; groups join during the tests. Controllers do not fail, but their network is unreliable
like that of the groups. ``maxraftstate`` of the course is ``log_bytes_max`` here.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from tests.scenarios.lab_cluster import (
    GIDS,
    KEYS,
    NODES,
    SHARDS,
    TIMEOUT_SECONDS,
    Appender,
    LabCluster,
    check_all,
    check_and_append_all,
    gather,
    get_available,
    key_in,
    put_all,
    random_text,
    simulated,
    stop_and_check,
)
from twisted_kv.client.calls.router import Router
from twisted_kv.simulation.checkers.history import CallHistory, RecordedCall
from twisted_kv.simulation.checkers.linearizability import findings
from twisted_kv.state_machine.configuration import shard_of

REPLICAS = [(gid, node) for gid in GIDS for node in NODES]


def test_each_key_is_in_another_shard() -> None:
    """All tests below depend on it."""
    assert [shard_of(key, SHARDS) for key in KEYS] == list(range(SHARDS))


@pytest.mark.slow
@simulated()
async def test_static_shards(lab: LabCluster) -> None:
    """With one of two groups stopped, exactly the five keys of the other are available; after its restart all ten are.
    No snapshot was written.

    Fails if a join moves no shards, or if a restarted replica does not replay its log.
    """
    await lab.join(100)
    await lab.join(101)
    clerk = lab.clerk()
    values = random_values(lab, KEYS)
    await put_all(clerk, values)
    await check_all(clerk, values)
    await lab.stop_group(101)
    check_logs(lab)
    answers = await get_available(lab, lab, KEYS)
    shards = (await lab.query()).shards
    assert sorted(answers) == sorted(KEYS[shard] for shard in range(SHARDS) if shards[shard] == 100)
    assert len(answers) == SHARDS // 2
    assert all(values[key] == value for key, value in answers.items())
    await lab.start_group(101)
    await check_all(clerk, values)


@pytest.mark.long
@simulated()
async def test_rejection_5a(lab: LabCluster) -> None:
    """Clients with a wrong configuration get only the keys that a group owns: the controllers of another cluster assign
    all shards to group 100, which has five. An empty answer for another key would mean that the group serves it without
    owning it.

    This concerns clients of the first release, which do not send the name of their cluster; later ones are refused
    altogether. Fails if a group reads without checking whether it serves the shard.
    """
    await lab.join(100)
    await lab.join(101)
    clerk = lab.clerk()
    values = random_values(lab, KEYS)
    await put_all(clerk, values)
    await check_all(clerk, values)
    second = lab.second_controllers()
    assert set((await second.admin.join({100: lab.endpoints(100)}, timeout=TIMEOUT_SECONDS)).shards) == {100}
    with clients_without_cluster_name():
        answers = await get_available(lab, second, KEYS)
    assert len(answers) == SHARDS // 2
    assert all(values[key] == value for key, value in answers.items())
    assert await get_available(lab, second, KEYS) == {}


@contextmanager
def clients_without_cluster_name() -> Iterator[None]:
    """Make clerks send no cluster name, like those of the first release."""
    Router.cluster = property(lambda router: "", lambda router, cluster: None)
    try:
        yield
    finally:
        Router.cluster = ""  # for the clerks created in the meantime


@pytest.mark.quick
@simulated()
async def test_join_leave(lab: LabCluster) -> None:
    """All keys are correct after a join, after the source group leaves, and after it stops. No snapshot was written.

    Fails if rows are not installed, or if a group serves a shard before.
    """
    await lab.join(100)
    clerk = lab.clerk()
    values = random_values(lab, KEYS, 5)
    await put_all(clerk, values)
    await check_all(clerk, values)
    await lab.join(101)
    await check_and_append_all(lab, clerk, values)
    await lab.leave(100)
    await check_and_append_all(lab, clerk, values)
    await lab.sleep(1.0)
    check_logs(lab)
    await lab.stop_group(100)
    await check_all(clerk, values)


@pytest.mark.long
@simulated(log_bytes_max=1000)
async def test_snapshot(lab: LabCluster) -> None:
    """Thirty keys are correct after joins, leaves, and a restart of all servers; every server's Raft state is at most 8
    × 1000 bytes.

    The keys are put ten times: unlike in the course, gets add nothing to the log, so it might never reach the limit.
    Fails if checkpoints omit the configuration number, the phases of shards, or installed rows, or if the log is not
    compacted.
    """
    await lab.join(100)
    clerk = lab.clerk()
    values = random_values(lab, [key_in(shard, place) for shard in range(SHARDS) for place in range(3)])
    for _ in range(10):
        await put_all(clerk, values)
    await check_all(clerk, values)
    await lab.join(101)
    await lab.join(102)
    await lab.leave(100)
    await check_and_append_all(lab, clerk, values)
    await lab.leave(101)
    await lab.join(100)
    await check_and_append_all(lab, clerk, values)
    await lab.sleep(1.0)
    await check_all(clerk, values)
    await lab.sleep(1.0)
    check_logs(lab)
    for gid in GIDS:
        await lab.stop_group(gid)
    for gid in GIDS:
        await lab.start_group(gid)
    await check_all(clerk, values)


@pytest.mark.long
@simulated(log_bytes_max=1000)
async def test_miss_change(lab: LabCluster) -> None:
    """Servers that were down during configuration changes catch up. All keys are correct with one server of each group
    down, also when those that missed the changes are needed for a majority.

    In addition to the course's test, three changes at once move all shards to one group, and the others are stopped: an
    owner serves a shard until the next owner asks for it, which would hide a group that follows no configuration any
    more. Fails if a group requests the newest configuration instead of the next one, or if checkpoints omit the phases
    of shards.
    """
    await lab.join(100)
    clerk = lab.clerk()
    values = random_values(lab, KEYS)
    await put_all(clerk, values)
    await check_all(clerk, values)
    await lab.join(101)
    await stop_node_of_each(lab, 1)
    await lab.join(102)
    await lab.leave(101)
    await lab.leave(100)
    await check_and_append_all(lab, clerk, values)
    await lab.join(101)
    await check_and_append_all(lab, clerk, values)
    await start_node_of_each(lab, 1)
    await check_and_append_all(lab, clerk, values)
    await lab.sleep(2.0)
    await stop_node_of_each(lab, 2)
    await lab.join(100)
    await lab.leave(102)
    await check_and_append_all(lab, clerk, values)
    await start_node_of_each(lab, 2)
    await check_all(clerk, values)
    await lab.join(102)
    await lab.leave(101)
    await lab.leave(100)
    await lab.sleep(2.0)
    await lab.stop_group(100)
    await lab.stop_group(101)
    await check_all(clerk, values)


@pytest.mark.long
@simulated(log_bytes_max=100)
async def test_concurrent1(lab: LabCluster) -> None:
    """Ten clients append while groups join, leave, stop and restart; each key is exactly what its client appended.

    Fails if checkpoints omit the sessions, or if the log is not compacted.
    """
    await lab.join(100)
    clerk = lab.clerk()
    values = random_values(lab, KEYS, 5)
    await put_all(clerk, values)
    appenders = [Appender(lab, key, value, 5, 0.01) for key, value in values.items()]
    await lab.sleep(0.15)
    await lab.join(101)
    await lab.sleep(0.5)
    await lab.join(102)
    await lab.sleep(0.5)
    await lab.leave(100)
    await lab.stop_group(100)
    await lab.sleep(0.1)
    await lab.stop_group(101)
    await lab.sleep(0.1)
    await lab.stop_group(102)
    await lab.leave(102)
    await lab.sleep(0.1)
    for gid in GIDS:
        await lab.start_group(gid)
    await lab.sleep(0.1)
    await lab.join(100)
    await lab.leave(101)
    await lab.sleep(0.5)
    await lab.join(101)
    await lab.sleep(1.0)
    await stop_and_check(appenders, clerk)
    await check_logs_after_pause(lab)


@pytest.mark.long
@simulated()
async def test_concurrent2(lab: LabCluster) -> None:
    """Ten clients append while shards move round the groups, and groups restart that pull from different sources; each
    key is exactly what its client appended. No snapshot was written.

    Fails if a group pulls from the holder instead of the source that the configuration names.
    """
    await lab.join(101)
    await lab.join(100)
    await lab.join(102)
    clerk = lab.clerk()
    values = random_values(lab, KEYS, 1)
    await put_all(clerk, values)
    appenders = [Appender(lab, key, value, 1, 0.05) for key, value in values.items()]
    await lab.leave(100)
    await lab.leave(102)
    await lab.sleep(3.0)
    await lab.join(100)
    await lab.join(102)
    await lab.leave(101)
    await lab.sleep(3.0)
    await lab.join(101)
    await lab.leave(100)
    await lab.leave(102)
    await lab.sleep(3.0)
    await lab.stop_group(101)
    await lab.stop_group(102)
    await lab.sleep(1.0)
    await lab.start_group(101)
    await lab.start_group(102)
    await lab.sleep(2.0)
    await stop_and_check(appenders, clerk)
    check_logs(lab)


@pytest.mark.long
@simulated(log_bytes_max=300)
async def test_concurrent3(lab: LabCluster) -> None:
    """Ten clients append without pauses while groups join and leave and all servers restart, for 12 s; each key is
    exactly what its client appended.

    Fails if a checkpoint omits the phase or the sessions of a shard, or if sessions stay behind when their shard moves.
    """
    await lab.join(100)
    clerk = lab.clerk()
    values = random_values(lab, KEYS, 1)
    await put_all(clerk, values)
    appenders = [Appender(lab, key, value, 1) for key, value in values.items()]
    began = lab.clock.seconds()
    while lab.clock.seconds() < began + 12.0:
        await lab.join(102)
        await lab.join(101)
        await lab.sleep(0.9 * lab.rng.random())
        for gid in GIDS:
            await lab.stop_group(gid)
        for gid in GIDS:
            await lab.start_group(gid)
        await lab.sleep(0.9 * lab.rng.random())
        await lab.leave(101)
        await lab.leave(102)
        await lab.sleep(0.9 * lab.rng.random())
    await lab.sleep(2.0)
    await stop_and_check(appenders, clerk)
    await check_logs_after_pause(lab)


@pytest.mark.long
@simulated(log_bytes_max=100)
async def test_unreliable1(lab: LabCluster) -> None:
    """All keys are correct after joins and leaves while a tenth of the requests and answers is lost.

    Fails if a state machine does not record results.
    """
    lab.set_unreliable(True)
    await lab.join(100)
    clerk = lab.clerk()
    values = random_values(lab, KEYS, 5)
    await put_all(clerk, values)
    for change in (lab.join(101), lab.join(102), lab.leave(100)):
        await change
    for _ in range(2):
        await check_and_append_all(lab, clerk, values)
    await lab.join(100)
    await lab.leave(101)
    for _ in range(2):
        await check_all(clerk, values)


@pytest.mark.long
@simulated(log_bytes_max=100)
async def test_unreliable2(lab: LabCluster) -> None:
    """Ten clients append during joins and leaves on the unreliable network; each key is exactly what its client
    appended.

    Fails if a state machine does not record results, or if sessions do not move with their shard.
    """
    lab.set_unreliable(True)
    await lab.join(100)
    clerk = lab.clerk()
    values = random_values(lab, KEYS, 5)
    await put_all(clerk, values)
    appenders = [Appender(lab, key, value, 5) for key, value in values.items()]
    await churn(lab)
    for appender in appenders:
        appender.request_stop()
    lab.set_unreliable(False)
    await stop_and_check(appenders, clerk)
    await check_logs_after_pause(lab)


@pytest.mark.long
@simulated(log_bytes_max=100)
async def test_unreliable3(lab: LabCluster) -> None:
    """Like ``test_unreliable2``, but ten clients pick random keys: 50 % append, 5 % put, 45 % get. The history is
    linearizable.

    Fails if a server answers gets from its own state without a quorum, or serves shards that it has lost.
    """
    lab.set_unreliable(True)
    history = CallHistory()
    await lab.join(100)
    first = RandomClient(lab, history, "first")
    for key in KEYS:
        await first.call("put", key)
    clients = [RandomClient(lab, history, f"c{number}") for number in range(10)]
    runs = [client.run() for client in clients]
    await gather([*runs, churn_and_stop(lab, clients, lambda: len(history) > 200)])
    assert not history.open and history.unknown_count == 0
    assert findings(history) == []


@pytest.mark.long
@simulated(log_bytes_max=1)
async def test_challenge1_delete(lab: LabCluster) -> None:
    """After all shards moved round the groups twice, the nine servers together store at most 3 × (27 × 1000 + 2 × 3 ×
    1000 + 6000) = 117,000 bytes, 1.3 times the minimum.

    The rows of applied state and log count, not the sizes of the files.

    Fails if a source group is never asked to drop a shard, if the rows of a dropped shard stay on disk, or if the log
    is not compacted.
    """
    await lab.join(100)
    clerk = lab.clerk()
    values = random_values(lab, [key_in(shard, place) for shard in range(SHARDS) for place in range(3)], 1000)
    await put_all(clerk, values)
    three = dict(list(values.items())[::10])
    for _ in range(2):
        await lab.join(101)
        await lab.leave(100)
        await lab.join(102)
        await lab.sleep(3.0)
        await check_all(clerk, three)
        await lab.leave(101)
        await lab.join(100)
        await lab.leave(102)
        await lab.sleep(3.0)
        await check_all(clerk, three)
    await lab.join(101)
    await lab.join(102)
    for _ in range(3):
        await lab.sleep(1.0)
        await check_all(clerk, three)
    kept = sum(lab.raft_state_bytes(*replica) + lab.snapshot_bytes(*replica) for replica in REPLICAS)
    assert 3 * 30 * 1000 <= kept <= 3 * (27 * 1000 + 2 * 3 * 1000 + 6000)
    await check_all(clerk, values)


@pytest.mark.quick
@simulated(log_bytes_max=100)
async def test_challenge2_unaffected(lab: LabCluster) -> None:
    """Group 101 serves the shards that it has, although it can never get those of group 100, which was stopped and
    removed.

    Fails if a group serves nothing while one of its shards is PULLING.
    """
    lab.set_unreliable(True)
    await lab.join(100)
    clerk = lab.clerk()
    await put_all(clerk, dict.fromkeys(KEYS, "100"))
    shards = (await lab.join(101)).shards
    owned = [key for key in KEYS if shards[shard_of(key, SHARDS)] == 101]
    assert len(owned) == SHARDS // 2
    await lab.sleep(10.0)  # on this network, a move can take several seconds
    await put_all(clerk, dict.fromkeys(owned, "101"))
    await lab.stop_group(100)
    assert set((await lab.leave(100)).shards) == {101}
    await lab.sleep(1.0)
    for key in owned:
        assert await clerk.get(key) == "101"
        await clerk.put(key, "101-1")
        assert await clerk.get(key) == "101-1"


@pytest.mark.slow
@simulated(log_bytes_max=100)
async def test_challenge2_partial(lab: LabCluster) -> None:
    """Group 101 serves shards from group 102 as soon as it has them, although it waits forever for those of group 100,
    which was stopped and removed.

    Fails if a group serves nothing while one of its shards is PULLING.
    """
    lab.set_unreliable(True)
    shards = (await lab.join(100, 101, 102)).shards
    await lab.sleep(1.0)
    clerk = lab.clerk()
    await put_all(clerk, dict.fromkeys(KEYS, "100"))
    moving = [key for key in KEYS if shards[shard_of(key, SHARDS)] == 102]
    assert len(moving) == 3
    await lab.stop_group(100)
    assert set((await lab.leave(100, 102)).shards) == {101}
    await lab.sleep(1.0)
    for key in moving:
        assert await clerk.get(key) == "100"
        await clerk.put(key, "100-2")
        assert await clerk.get(key) == "100-2"


# ── helpers ────────────────────────────────────────────────────────────────────────────────────────


class RandomClient:
    """Makes random calls on all keys and records them."""

    def __init__(self, lab: LabCluster, history: CallHistory, name: str) -> None:
        self._lab = lab
        self._history = history
        self._name = name
        self._clerk = lab.clerk()
        self._tokens = 0
        self._stopping = False

    def request_stop(self) -> None:
        """Start no further call."""
        self._stopping = True

    async def run(self) -> None:
        """Call until ``request_stop``."""
        rng = self._lab.rng
        while not self._stopping:
            drawn = rng.random()
            key = KEYS[int(rng.random() * len(KEYS))]
            await self.call("append" if drawn < 0.5 else "put" if drawn < 0.55 else "get", key)

    async def call(self, verb: str, key: str) -> None:
        """Make and record one call."""
        begin, now = self._history.begin, self._lab.clock.seconds()
        if verb == "get":
            call: RecordedCall = begin(self._name, "get", key, None, now)
            self._history.succeeded(call, await self._clerk.get(key, None, timeout=TIMEOUT_SECONDS))
            return
        self._tokens += 1
        token = f"<{self._name}.{self._tokens}>"
        if verb == "put":
            call = begin(self._name, "put", key, token, now)
            await self._clerk.put(key, token, timeout=TIMEOUT_SECONDS)
        else:
            call = begin(self._name, "append", key, token, now)
            await self._clerk.append(key, token, timeout=TIMEOUT_SECONDS)
        self._history.succeeded(call, None)


async def churn_and_stop(lab: LabCluster, clients: list[RandomClient], enough: Callable[[], bool]) -> None:
    """Change the configuration repeatedly, stop the clients when they have made enough calls, and make the network
    reliable."""
    await churn(lab)
    while not enough():
        await lab.sleep(0.1)
    for client in clients:
        client.request_stop()
    lab.set_unreliable(False)


async def churn(lab: LabCluster) -> None:
    """Make the configuration changes of ``test_unreliable2`` and ``test_unreliable3``."""
    await lab.sleep(0.15)
    await lab.join(101)
    await lab.sleep(0.5)
    await lab.join(102)
    await lab.sleep(0.5)
    await lab.leave(100)
    await lab.sleep(0.5)
    await lab.leave(101)
    await lab.sleep(0.5)
    await lab.join(101)
    await lab.join(100)
    await lab.sleep(2.0)


async def stop_node_of_each(lab: LabCluster, node: int) -> None:
    """Stop this node in every group."""
    for gid in GIDS:
        await lab.stop(gid, node)


async def start_node_of_each(lab: LabCluster, node: int) -> None:
    """Start this node in every group."""
    for gid in GIDS:
        await lab.start(gid, node)


def random_values(lab: LabCluster, keys: tuple[str, ...] | list[str], length: int = 20) -> dict[str, str]:
    """Return a random string for each key."""
    return {key: random_text(lab.rng, length) for key in keys}


def check_logs(lab: LabCluster) -> None:
    """Check Raft state ≤ 8 × maxraftstate on every server, also stopped ones; with −1 no snapshot.

    A log entry counts whole, although it contains a batch of commands.
    """
    limit = lab.settings.log_bytes_max
    for replica in REPLICAS:
        if limit < 0:
            assert lab.checkpoint_index(*replica) == 0
        else:
            assert lab.checkpoint_index(*replica) > 0
            assert lab.raft_state_bytes(*replica) <= 8 * limit


async def check_logs_after_pause(lab: LabCluster) -> None:
    """Check them after a second without clients."""
    await lab.sleep(1.0)
    check_logs(lab)
