"""The present version restores a backup of the released one."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.upgrades.released_contents import HERE, in_cluster, unpacked
from tests.upgrades.released_servers import run_commands, served

KEYS = json.loads((HERE / "backup.json").read_text())


@pytest.mark.quick
@pytest.mark.process
def test_a_released_backup_is_restored(tmp_path: Path) -> None:
    """One of its files ends in an empty line: the released version wrote one after a value of 262,144 characters."""
    backup = unpacked("backup", tmp_path)
    with served(tmp_path / "kv") as node:
        [restored] = run_commands([["restore", str(backup), "--json"]], node.endpoint)
        notice = "twisted-kv: this backup has format 1, without times to live: none of its keys expires\n"
        assert (restored.status, restored.errors) == (0, notice)
        assert json.loads(restored.output)["written"] == len(KEYS)
        assert in_cluster(node.endpoint)["keys"] == KEYS
