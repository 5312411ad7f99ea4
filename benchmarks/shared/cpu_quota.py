"""Limits processes to a share of a core with control groups, version 1 or 2.

A group is created for every process, and removed after it has ended. The period is 20 ms: with the kernel's default of
100 ms, a process that has used its tenth would be stopped for 90 ms at a time, as long as some timeouts.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from benchmarks.shared.child_processes import Failed

ROOT: Final = Path("/sys/fs/cgroup")
PERIOD_US: Final = 20_000


class Quotas:
    """Limits for processes.

    Args:
        share: of one core for each process; 0: no limit.
        root: where control groups are mounted.
    """

    def __init__(self, share: float, root: Path = ROOT) -> None:
        self._share = share
        self._root = root
        self._groups: list[Path] = []

    def limit(self, pids: Mapping[str, int]) -> None:
        """Limit these processes from now on.

        Raises:
            Failed: the kernel refuses.
        """
        if not self._share:
            return
        for pid in pids.values():
            try:
                self._limit(pid)
            except OSError as error:
                raise Failed(f"processes cannot be limited to a share of a core: {error}") from None

    def close(self) -> None:
        """Remove the groups; their processes must have ended."""
        groups, self._groups = self._groups, []
        for directory in groups:
            directory.rmdir()

    def _limit(self, pid: int) -> None:
        is_version_2 = (self._root / "cgroup.controllers").exists()
        parent = self._root if is_version_2 else self._root / "cpu"
        directory = parent / f"twisted-kv-benchmark-{os.getpid()}-{pid}"
        directory.mkdir()
        self._groups.append(directory)
        limit_us = int(self._share * PERIOD_US)
        if is_version_2:
            (directory / "cpu.max").write_text(f"{limit_us} {PERIOD_US}")
        else:
            (directory / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (directory / "cpu.cfs_quota_us").write_text(str(limit_us))
        (directory / "cgroup.procs").write_text(str(pid))
