"""The benchmark of transactions places its keys as it says, and compares the placements within each round."""

import json
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from benchmarks.loads.transfers import (
    HOT_KEY,
    ONE_GROUP,
    ONE_SHARD,
    PLACEMENTS,
    TWO_GROUPS,
    TransferSample,
    pairs_of_keys,
)
from benchmarks.shared.child_processes import ROOT
from benchmarks.transactions import table
from twisted_kv.state_machine.configuration import Configuration, shard_of

OWNERS = (100, 200) * 4


@pytest.mark.parametrize(
    ("placement", "shards", "groups"), [(ONE_SHARD, 1, 1), (ONE_GROUP, 2, 1), (TWO_GROUPS, 2, 2), (HOT_KEY, 2, 2)]
)
def test_keys_are_placed_as_named(placement: str, shards: int, groups: int) -> None:
    pairs = [*islice(pairs_of_keys(placement, Configuration(shards=OWNERS)), 50)]
    for pair in pairs:
        used = {shard_of(key, len(OWNERS)) for key in pair}
        assert (len(used), len({OWNERS[shard] for shard in used})) == (shards, groups)
    assert len({key for pair in pairs for key in pair}) == (51 if placement == HOT_KEY else 100)


def test_rates_are_compared_within_a_round() -> None:
    rates = {ONE_SHARD: (100, 1000, 400), TWO_GROUPS: (30, 300, 100)}
    samples = [TransferSample(name, turn, each[turn], 1, 2, {}) for name, each in rates.items() for turn in range(3)]
    assert [line[:3] for line in table(samples).lines] == [
        (ONE_SHARD, "400 (100–1,000)", "1.00"),
        (TWO_GROUPS, "100 (30–300)", "0.30"),
    ]


@pytest.mark.long
def test_a_short_run_measures_every_placement(tmp_path: Path) -> None:
    options = ["--rounds=1", "--callers=2", "--seconds=2", f"--out={tmp_path}"]
    subprocess.run(
        [sys.executable, "-m", "benchmarks", "transactions", *options], cwd=ROOT, check=True, capture_output=True
    )
    samples = json.loads((tmp_path / "transactions.json").read_text())["samples"]
    assert [sample["placement"] for sample in samples if sample["rate"]] == [*PLACEMENTS]
    assert samples[[*PLACEMENTS].index(HOT_KEY)]["other_ms"].keys() == {"increment", "get", "count"}
