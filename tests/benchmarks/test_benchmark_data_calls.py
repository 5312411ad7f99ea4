"""The operations of the comparison other than put and get, on a simulated cluster."""

import re
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from twisted.internet.defer import gatherResults

from benchmarks.loads import data_calls
from benchmarks.loads.closed_loop import key
from benchmarks.shared.comparison_rows import DATA_ROWS
from benchmarks.shared.load_task_and_outcome import DataCall, Task
from benchmarks.throughput import command
from twisted_kv.testing import SimulatedCluster

ETCD = (Path(data_calls.__file__).parent / "etcd" / "data_calls.go").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [row.kind for row in DATA_ROWS])
def test_each_operation_can_be_repeated(kind: DataCall, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_calls, "WATCHERS", 3)
    monkeypatch.setitem(data_calls.DIGITS, "scan10000", 2)
    with SimulatedCluster(groups=1, controllers=1, shards=8) as cluster:

        async def work() -> None:
            clerk: Any = cluster.clerk()
            await gatherResults([clerk.put(key(number), "v") for number in range(200)])
            operations = [await data_calls.begin(clerk, Task((), kind, keys=200), number) for number in range(2)]
            for operation in operations * 2:
                await operation()

        cluster.run(work())


def test_a_scan_checks_the_number_of_keys() -> None:
    with SimulatedCluster(groups=1, controllers=1, shards=8) as cluster:

        async def work() -> None:
            clerk: Any = cluster.clerk()
            await clerk.put(key(3), "v")
            operation = await data_calls.begin(clerk, Task((), "scan10", keys=10), 0)
            with pytest.raises(LookupError, match="1 keys in place of 10"):
                await operation()

        cluster.run(work())


def test_the_load_on_etcd_is_the_same() -> None:
    assert f"watchers = {data_calls.WATCHERS}\n" in ETCD
    assert f"lockSeconds = {data_calls.LOCK_TTL_SECONDS:g}\n" in ETCD
    assert dict(re.findall(r'"(scan\d+)": (\d)', ETCD)) == {name: str(left) for name, left in data_calls.DIGITS.items()}


def test_the_number_of_keys_must_fit_the_scans() -> None:
    result = CliRunner().invoke(command, ["--data-calls", "--keys", "15000"])
    assert result.exit_code == 2 and "multiple of 10,000" in result.output
