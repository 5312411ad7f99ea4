import os
import time
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, ProcessCollector

from twisted_kv.web.process_metrics import PROC, ProcessMetrics

LINUX = pytest.mark.skipif(not PROC.exists(), reason="there is no /proc")


def values(metrics: ProcessMetrics | ProcessCollector) -> dict[str, float]:
    return {sample.name: sample.value for family in metrics.collect() for sample in family.samples}


@LINUX
def test_metrics_are_those_of_prometheus_client() -> None:
    """All Prometheus clients have these names, and common dashboards use them."""
    expected, found = values(ProcessCollector(registry=CollectorRegistry())), values(ProcessMetrics())
    assert found.keys() == expected.keys()
    assert found["process_max_fds"] == expected["process_max_fds"]
    assert found["process_start_time_seconds"] == pytest.approx(expected["process_start_time_seconds"], abs=5)
    assert found["process_resident_memory_bytes"] == pytest.approx(expected["process_resident_memory_bytes"], rel=0.5)


@LINUX
def test_only_this_process_needs_to_be_visible(tmp_path: Path) -> None:
    """As with ProcSubset=pid in a systemd unit."""
    (tmp_path / "self").symlink_to(PROC.resolve())
    assert values(ProcessCollector(proc=str(tmp_path), registry=None)) == {}, "the library works now: use it instead"
    found = values(ProcessMetrics(tmp_path / "self"))
    assert len(found) == 6 and found["process_resident_memory_bytes"] > 1_000_000
    assert 0 < time.time() - found["process_start_time_seconds"] < 86_400


def test_unavailable_values_are_left_out(tmp_path: Path) -> None:
    found = values(ProcessMetrics(tmp_path / "nowhere"))
    assert found.keys() == {"process_cpu_seconds_total", "process_max_fds"}
    assert found["process_cpu_seconds_total"] == pytest.approx(sum(os.times()[:2]), abs=5)
