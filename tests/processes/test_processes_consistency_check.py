"""A member whose data differ from those of a majority stops with one line, and the others serve (Security 16)."""

from pathlib import Path

import msgspec
import pytest

from tests.support.process_harness import TIMEOUT_SECONDS, ProcessHarness, process_test
from tests.support.row_helpers import read_rows, write_rows
from twisted_kv.state_machine.shards.shard import KEY_SPACE
from twisted_kv.storage.data_store import DataStore

pytestmark = pytest.mark.process

COMPARE_OFTEN = ("--compare-seconds", "2", "--log-bytes-max", "500")


def corrupt_value(directory, key):
    """Replace a value in the newest checkpoint, with correct checksums, like a bug."""
    store = DataStore(str(directory / "data.sqlite3"), "FULL")
    try:
        [row] = [row for row in read_rows(store) if row.space == KEY_SPACE and row.name == key]
        position = store.position()
        checkpoint = store.checkpoint()
        write_rows(checkpoint, [msgspec.structs.replace(row, value=row.value.replace("v", "w"))])
        checkpoint.commit(*position)
    finally:
        store.close()


@pytest.mark.long
@process_test
async def test_a_member_with_another_value_stops_with_one_line(tmp_path):
    async with ProcessHarness(tmp_path) as harness:
        group = harness.cluster.groups[100]
        await harness.kill(*group)
        for child in group:
            child.arguments = [*child.arguments, *COMPARE_OFTEN]
        harness.restart(*group)
        await harness.join(100)
        for number in range(40):
            await harness.clerk.put(f"k{number}", "v" * 50, timeout=TIMEOUT_SECONDS)
        leader = await harness.leader()
        corrupted = next(child for child in group if child is not leader)
        await harness.kill(corrupted)
        corrupt_value(Path(corrupted.arguments[corrupted.arguments.index("--data") + 1]), "k0")
        harness.restart(corrupted)
        await harness.wait_for_end(corrupted)
        assert corrupted.status == 1
        [line] = [
            line
            for line in (tmp_path / f"{corrupted.name}.log").read_text().splitlines()
            if line.startswith("kv-group: ")
        ]
        assert "differs from the majority of its group (members " in line and "move its directory away" in line
        assert [child.status for child in group if child is not corrupted] == [-9, -9], (
            "the others were only killed for the restart"
        )
        assert await harness.clerk.get("k0", timeout=TIMEOUT_SECONDS) == "v" * 50
