"""A small flood of a real server; README.md describes the large one."""

from pathlib import Path

import pytest

from tests.fuzz.fuzz_flood import flood

pytestmark = pytest.mark.process


@pytest.mark.long
def test_a_normal_client_is_served_during_small_floods(tmp_path: Path) -> None:
    """Security 5, 6: idle, slow and noisy connections, and too few descriptors."""
    done = flood(tmp_path, 60, lambda line: None, ("idle", "half_sent", "garbage", "slow_readers"))
    assert all(each.call_seconds and each.connections for each in done)
