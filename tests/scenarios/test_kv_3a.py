"""The tests of the Raft course, part 3A: a key/value service without snapshots.

``kv_lab.generic`` says what most of them check. Some run for less than the courses' five seconds, because simulated
clients make thousands of calls meanwhile.
"""

from pathlib import Path
from typing import Any

import pytest

from tests.scenarios.kv_lab import GID, LOG_BYTES_MAX, KvLab, Workload, generic
from tests.scenarios.lab_cluster import gather

SPEED_SECONDS_MAX = 1000 * 0.1 / 3


@pytest.mark.long
def test_basic_3a(tmp_path: Path, consensus: str) -> None:
    """One client, no faults.

    Fails if an append replaces the value.
    """
    generic(tmp_path, consensus, Workload(clients=1, servers=5))


@pytest.mark.long
def test_concurrent_3a(tmp_path: Path, consensus: str) -> None:
    """Five clients, whose commands share log entries.

    Fails if ``Sessions.open`` returns the same number to all clients.
    """
    generic(tmp_path, consensus, Workload(clients=5, servers=5, seconds=2.0))


@pytest.mark.long
def test_unreliable_3a(tmp_path: Path, consensus: str) -> None:
    """A tenth of the requests and a tenth of the answers are lost.

    Fails if ``Sessions.recall`` does not return the stored result.
    """
    generic(tmp_path, consensus, Workload(clients=5, servers=5, unreliable=True, calls_min=500))


@pytest.mark.long
def test_many_partitions_one_client_3a(tmp_path: Path, consensus: str) -> None:
    """Every second, each server is assigned to one of two sides.

    Fails if a vote is granted without comparing the logs.
    """
    generic(tmp_path, consensus, Workload(clients=1, servers=5, partitions=True, calls_min=500))


@pytest.mark.long
def test_many_partitions_many_clients_3a(tmp_path: Path, consensus: str) -> None:
    """Fails if a Clerk retries with a new sequence number."""
    generic(tmp_path, consensus, Workload(clients=5, servers=5, partitions=True, seconds=3.0))


@pytest.mark.long
def test_persist_one_client_3a(tmp_path: Path, consensus: str) -> None:
    """All servers are killed and restarted from disk.

    Fails if ``LogStore.save`` omits entries.
    """
    generic(tmp_path, consensus, Workload(clients=1, servers=5, crash=True))


@pytest.mark.long
def test_persist_concurrent_3a(tmp_path: Path, consensus: str) -> None:
    """Fails if a restarted replica considers all entries of its log applied."""
    generic(tmp_path, consensus, Workload(clients=5, servers=5, crash=True, seconds=2.0))


@pytest.mark.long
def test_persist_concurrent_unreliable_3a(tmp_path: Path, consensus: str) -> None:
    """Fails if a Clerk gives up a write when its answer is lost."""
    generic(tmp_path, consensus, Workload(clients=5, servers=5, unreliable=True, crash=True, calls_min=500))


@pytest.mark.long
def test_persist_partition_3a(tmp_path: Path, consensus: str) -> None:
    """Fails if ``LogStore.save`` omits term and vote."""
    generic(tmp_path, consensus, Workload(clients=5, servers=5, crash=True, partitions=True, seconds=3.0))


@pytest.mark.quick
def test_persist_partition_unreliable_3a(tmp_path: Path, consensus: str) -> None:
    """Fails if a follower commits every entry that it receives."""
    generic(
        tmp_path, consensus, Workload(clients=5, servers=5, unreliable=True, crash=True, partitions=True, calls_min=250)
    )


@pytest.mark.long
@pytest.mark.parametrize("consensus", ["raft", pytest.param("paxos", marks=pytest.mark.long)])
def test_persist_partition_unreliable_linearizable_3a(tmp_path: Path, consensus: str) -> None:
    """Fifteen clients, seven servers, shared keys.

    Fails if a Clerk retries with a new sequence number; with shared keys only the check of the history can detect it.
    """
    workload = Workload(
        15, 7, unreliable=True, crash=True, partitions=True, random_keys=True, seconds=4.0, calls_min=500
    )
    generic(tmp_path, consensus, workload)


@pytest.mark.long
@pytest.mark.parametrize("log_bytes_max", [-1, LOG_BYTES_MAX], ids=["speed_3a", "speed_3b"])
def test_speed(tmp_path: Path, log_bytes_max: int, consensus: str) -> None:
    """1,000 appends one after the other, at least 30 per simulated second; each token is stored once, in order.

    Fails if the replica processes the next Ready only at the next tick: one commit per heartbeat.
    """
    lab = KvLab(tmp_path, 3, log_bytes_max, consensus=consensus)

    async def scenario(lab: KvLab) -> None:
        clerk = lab.clerk()
        await lab.recorded(clerk, "get", "x")
        started = lab.clock.seconds()
        tokens = [f"x 0 {number} y" for number in range(1000)]
        for token in tokens:
            await lab.recorded(clerk, "append", "x", token)
        assert lab.clock.seconds() - started <= SPEED_SECONDS_MAX
        assert await lab.recorded(clerk, "get", "x") == "".join(tokens)
        lab.check_sizes()

    lab.run_checked(scenario)


@pytest.mark.quick
def test_unreliable_one_key_3a(tmp_path: Path, consensus: str) -> None:
    """Five clients append ten tokens each to one key: each token is stored once, those of one client in order.

    Fails if ``Sessions.recall`` does not return the stored result.
    """
    lab = KvLab(tmp_path, 3, consensus=consensus)

    async def scenario(lab: KvLab) -> None:
        lab.set_unreliable(True)
        clerk = lab.clerk()
        await lab.recorded(clerk, "put", "k", "")
        tokens = [[f"x {client} {number} y" for number in range(10)] for client in range(5)]
        await gather(append_all(lab, "k", own) for own in tokens)
        value = await lab.recorded(clerk, "get", "k")
        assert len(value) == sum(len(token) for own in tokens for token in own)
        for own in tokens:
            places = [value.index(token) for token in own]
            assert places == sorted(places)

    lab.run_checked(scenario)


async def append_all(lab: KvLab, key: str, tokens: list[str]) -> None:
    """Append all tokens one after the other, with a new Clerk."""
    clerk = lab.clerk()
    for token in tokens:
        await lab.recorded(clerk, "append", key, token)


@pytest.mark.quick
def test_one_partition_3a(tmp_path: Path, consensus: str) -> None:
    """A majority makes progress, a minority none, and its calls complete after the partition heals.

    Fails if two of five servers are a quorum.
    """
    lab = KvLab(tmp_path, 5, consensus=consensus)

    async def scenario(lab: KvLab) -> None:
        await lab.recorded(lab.clerk(), "put", "1", "13")
        leader = await lab.find_leader(GID)
        minority = {leader, leader % 5 + 1}
        (q, majority_clerk), (a, putting), (b, getting) = (lab.clerk_with_host() for _ in range(3))
        lab.partition(
            [q, *(lab.server(node) for node in lab.nodes if node not in minority)],
            [a, b, *map(lab.server, minority)],
        )
        await progress_in_majority(lab, majority_clerk)
        put = lab.recorded(putting, "put", "1", "15")
        get = lab.recorded(getting, "get", "1")
        await no_progress_in_minority(lab, majority_clerk, [put, get])
        lab.heal()
        await completion_after_heal(lab, majority_clerk, put, get)

    lab.run_checked(scenario)


async def progress_in_majority(lab: KvLab, clerk: Any) -> None:
    await lab.recorded(clerk, "put", "1", "14")
    assert await lab.recorded(clerk, "get", "1") == "14"


async def no_progress_in_minority(lab: KvLab, clerk: Any, calls: list[Any]) -> None:
    """The calls to the minority do not complete within a second; the majority continues."""
    await lab.sleep(1.0)
    assert not any(call.called for call in calls)
    assert await lab.recorded(clerk, "get", "1") == "14"
    await lab.recorded(clerk, "put", "1", "16")
    assert await lab.recorded(clerk, "get", "1") == "16"
    assert not any(call.called for call in calls)


async def completion_after_heal(lab: KvLab, clerk: Any, put: Any, get: Any) -> None:
    """Both calls complete within four seconds; the put takes effect after all others."""
    healed = lab.clock.seconds()
    await put
    assert await get in ("15", "16")
    assert lab.clock.seconds() - healed <= 4.0
    assert await lab.recorded(clerk, "get", "1") == "15"
