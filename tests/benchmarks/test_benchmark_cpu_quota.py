"""Processes are limited to a share of a core by control groups of either version."""

from pathlib import Path

import pytest

from benchmarks.shared.child_processes import Failed
from benchmarks.shared.cpu_quota import PERIOD_US, Quotas


def written_files(directory: Path) -> dict[str, str]:
    (made,) = (
        directory.iterdir() if directory.name == "cpu" else [each for each in directory.iterdir() if each.is_dir()]
    )
    return {file.name: file.read_text() for file in made.iterdir()}


def test_version_1(tmp_path: Path) -> None:
    (tmp_path / "cpu").mkdir()
    Quotas(0.1, tmp_path).limit({"a": 17})
    limit = {"cpu.cfs_period_us": str(PERIOD_US), "cpu.cfs_quota_us": str(PERIOD_US // 10), "cgroup.procs": "17"}
    assert written_files(tmp_path / "cpu") == limit


def test_version_2(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("cpu")
    Quotas(0.5, tmp_path).limit({"a": 17})
    assert written_files(tmp_path) == {"cpu.max": f"{PERIOD_US // 2} {PERIOD_US}", "cgroup.procs": "17"}


def test_each_process_has_its_own_group_until_close(tmp_path: Path) -> None:
    (tmp_path / "cpu").mkdir()
    quotas = Quotas(0.1, tmp_path)
    quotas.limit({"a": 17, "b": 18})
    made = list((tmp_path / "cpu").iterdir())
    assert len(made) == 2
    for directory in made:
        for file in directory.iterdir():
            file.unlink()  # real control groups contain no ordinary files
    quotas.close()
    assert list((tmp_path / "cpu").iterdir()) == []


def test_no_share_no_group(tmp_path: Path) -> None:
    Quotas(0.0, tmp_path).limit({"a": 17})
    assert list(tmp_path.iterdir()) == []


def test_missing_rights_are_reported(tmp_path: Path) -> None:
    with pytest.raises(Failed, match="share of a core"):
        Quotas(0.1, tmp_path / "nowhere").limit({"a": 17})
