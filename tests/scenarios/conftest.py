"""Runs the scenarios with each core, and closes their clusters."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.scenarios.cluster_harness import ClusterHarness


@pytest.fixture(params=["raft", "paxos"])
def consensus(request: pytest.FixtureRequest) -> str:
    """The core of all servers, as in ``--consensus``. A test with this fixture runs once with each core."""
    name: str = request.param
    return name


@pytest.fixture
def make_harness(tmp_path: Path) -> Iterator[Any]:
    """Create ClusterHarness objects, which are closed after the test."""
    harnesses: list[ClusterHarness] = []

    def make(groups: dict[int, int], **options: Any) -> ClusterHarness:
        harnesses.append(ClusterHarness(tmp_path, groups, **options))
        return harnesses[-1]

    yield make
    for harness in harnesses:
        harness.close()
