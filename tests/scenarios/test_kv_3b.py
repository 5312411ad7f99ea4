"""The tests of the Raft course, part 3B: a key/value service with snapshots, ``maxraftstate`` = 1,000 bytes.

``kv_lab.generic`` says what most of them check. Speed3B is in ``test_kv_3a.test_speed``.
"""

from pathlib import Path

import pytest

from tests.scenarios.kv_lab import GID, LOG_BYTES_MAX, KvLab, Workload, generic
from twisted_kv.transport.protocol import PEER_ROWS

SNAPSHOT_BYTES_MAX = 500
CLOCK_BYTES = 33
"""The row of a clock at about a minute: 16 for shard and number, its space and name, and five digits."""


@pytest.mark.long
def test_snapshot_recover_3b(tmp_path: Path, consensus: str) -> None:
    """One client; all servers restart from snapshot and log.

    Fails if a checkpoint omits the sessions.
    """
    generic(tmp_path, consensus, Workload(clients=1, servers=5, crash=True, log_bytes_max=LOG_BYTES_MAX))


@pytest.mark.long
def test_snapshot_recover_many_clients_3b(tmp_path: Path, consensus: str) -> None:
    """Twenty clients, whose commands share log entries of many hundred bytes.

    Fails if the log is not compacted after a checkpoint.
    """
    workload = Workload(clients=20, servers=5, crash=True, log_bytes_max=LOG_BYTES_MAX, seconds=1.0, calls_min=2000)
    generic(tmp_path, consensus, workload)


@pytest.mark.long
def test_snapshot_unreliable_3b(tmp_path: Path, consensus: str) -> None:
    """Fails if a replica does not count the applied bytes, and so never writes a checkpoint."""
    generic(
        tmp_path, consensus, Workload(clients=5, servers=5, unreliable=True, log_bytes_max=LOG_BYTES_MAX, calls_min=500)
    )


@pytest.mark.long
def test_snapshot_unreliable_recover_3b(tmp_path: Path, consensus: str) -> None:
    """Fails if the log is compacted up to the last applied entry instead of the checkpoint."""
    generic(
        tmp_path, consensus, Workload(5, 5, unreliable=True, crash=True, log_bytes_max=LOG_BYTES_MAX, calls_min=500)
    )


@pytest.mark.long
def test_snapshot_unreliable_recover_concurrent_partition_3b(tmp_path: Path, consensus: str) -> None:
    """A server that was disconnected catches up by a snapshot of the leader.

    Fails if a snapshot is installed on disk, but not in memory.
    """
    workload = Workload(5, 5, unreliable=True, crash=True, partitions=True, log_bytes_max=LOG_BYTES_MAX, calls_min=250)
    assert generic(tmp_path, consensus, workload).attempts[PEER_ROWS] > 0


@pytest.mark.long
def test_snapshot_unreliable_recover_concurrent_partition_linearizable_3b(tmp_path: Path, consensus: str) -> None:
    """Fifteen clients, seven servers, shared keys.

    Fails if the log is not reset after a snapshot.
    """
    workload = Workload(15, 7, True, True, True, LOG_BYTES_MAX, random_keys=True, seconds=4.0, calls_min=500)
    assert generic(tmp_path, consensus, workload).attempts[PEER_ROWS] > 0


@pytest.mark.slow
def test_snapshot_rpc_3b(tmp_path: Path, consensus: str) -> None:
    """A server that is behind the leader's log gets a snapshot; then it is needed for a majority. Meanwhile the Raft
    state of all servers stays ≤ 8 × maxraftstate.

    Fails if the log is kept for a server that is behind, or if a snapshot is installed on disk, but not in memory.
    """
    lab = KvLab(tmp_path, 3, LOG_BYTES_MAX, consensus=consensus)

    async def scenario(lab: KvLab) -> None:
        first, second, third = map(lab.server, lab.nodes)
        clerk = lab.clerk()
        values = (
            {"a": "A"} | {str(number): str(number) for number in range(50)} | {"b": "B", "c": "C", "d": "D", "e": "E"}
        )

        async def put(*keys: str) -> None:
            for key in keys:
                await lab.recorded(clerk, "put", key, values[key])

        async def check(*keys: str) -> None:
            for key in keys:
                assert await lab.recorded(clerk, "get", key) == values[key]

        await put("a")
        lab.partition([first, second], [third])
        await put(*map(str, range(50)))
        await lab.sleep(1.0)
        await put("b")
        assert all(lab.raft_state_bytes(GID, node) <= 8 * LOG_BYTES_MAX for node in lab.nodes)
        assert lab.traffic.attempts[PEER_ROWS] == 0
        lab.partition([first, third], [second])
        await put("c", "d")
        await check("a", "b", "1", "49")
        await lab.sleep(1.0)  # with Paxos, the server that is behind catches up in the background
        assert lab.traffic.attempts[PEER_ROWS] > 0
        lab.heal()
        await put("e")
        await check("c", "e", "1")

    lab.run_checked(scenario)


@pytest.mark.long
def test_snapshot_size_3b(tmp_path: Path, consensus: str) -> None:
    """After 400 puts of one byte to one key, the Raft state is ≤ 8 × maxraftstate, and the snapshot ≤ 500 bytes.

    Our snapshot differs from that of the course in one row. The course keeps the session of a dead client for ever. Our
    groups evict it, and for that they store a clock from the first minute on. That row comes on top of the bound.

    Fails if a session keeps results that the client has acknowledged.
    """
    lab = KvLab(tmp_path, 3, LOG_BYTES_MAX, consensus=consensus)

    async def scenario(lab: KvLab) -> None:
        clerk = lab.clerk()
        for pause_seconds, bytes_max in [(0, SNAPSHOT_BYTES_MAX), (61, SNAPSHOT_BYTES_MAX + CLOCK_BYTES)]:
            await lab.sleep(pause_seconds)
            for value in "01" * 200:
                await lab.recorded(clerk, "put", "x", value)
                assert await lab.recorded(clerk, "get", "x") == value
            lab.check_sizes()
            assert all(0 < lab.snapshot_bytes(GID, node) <= bytes_max for node in lab.nodes)

    lab.run_checked(scenario)
