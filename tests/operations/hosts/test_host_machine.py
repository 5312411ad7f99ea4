"""What a host asks of its machine, and what it changes in its own process."""

import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from twisted_kv.operations.hosts.machine import count_cores
from twisted_kv.server.twistd_service import keep_memory_out_of_dumps


@pytest.mark.parametrize(
    ("line", "files", "cores"),
    [
        ("0::/a/b", {"a/b/cpu.max": "max 100000\n", "a/cpu.max": "250000 100000\n"}, 3),
        ("3:cpu,cpuacct:/a", {"cpu,cpuacct/cpu.cfs_quota_us": "200\n", "cpu,cpuacct/cpu.cfs_period_us": "100\n"}, 2),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1\n"}, 64),
    ],
)
def test_a_quota_lowers_the_number_of_cores(tmp_path, monkeypatch, line, files, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(64), raising=False)
    for name, text in {"proc/self/cgroup": line, **{f"sys/fs/cgroup/{at}": text for at, text in files.items()}}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert count_cores(tmp_path) == cores


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has this filter")
@pytest.mark.parametrize(("limit", "expected"), [(0, 0), (1 << 30, 0x33)])
def test_children_have_no_memory_in_their_dumps_if_dumps_are_forbidden(monkeypatch, limit, expected):
    file = Path("/proc/self/coredump_filter")
    before = file.read_text()
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    try:
        file.write_text("0x33")
        keep_memory_out_of_dumps()
        assert int(subprocess.check_output(["cat", file]), 16) == expected
    finally:
        file.write_text(f"0x{before}")
