"""The controller and sharding scenarios over real Perspective Broker, in real time (``socket_cluster``).

All run with Raft, and the two most extensive ones also with Paxos: simulated time covers the other differences between
the cores.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted

from tests.scenarios import test_controller_4a, test_sharding_4b
from tests.scenarios.lab_cluster import Settings
from tests.scenarios.socket_cluster import SocketLabCluster

SCENARIOS = [
    test
    for module in (test_controller_4a, test_sharding_4b)
    for test in vars(module).values()
    if hasattr(test, "scenario")
]

PAXOS_SCENARIOS = (test_sharding_4b.test_snapshot, test_sharding_4b.test_unreliable2)


def scenario_name(test: Callable[..., Any]) -> str:
    return test.__name__.removeprefix("test_")


@pytest.mark.long
@pytest.mark.parametrize("test", SCENARIOS, ids=scenario_name)
@pytest_twisted.ensureDeferred
async def test_over_sockets(test: Any, tmp_path: Path) -> None:
    """``SocketLabCluster`` limits the time of a scenario."""
    await run(test, tmp_path, "raft")


@pytest.mark.long
@pytest.mark.parametrize("test", PAXOS_SCENARIOS, ids=scenario_name)
@pytest_twisted.ensureDeferred
async def test_paxos_over_sockets(test: Any, tmp_path: Path) -> None:
    await run(test, tmp_path, "paxos")


async def run(test: Any, path: Path, consensus: str) -> None:
    settings = Settings(str(path), test.log_bytes_max, test.gids, consensus=consensus)
    await SocketLabCluster(settings).run(test.scenario)
