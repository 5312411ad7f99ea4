"""The table of growth is complete, its runner finds growth, and a sample of its rows holds."""

import re
from pathlib import Path

import pytest

import twisted_kv
from tests.growth import growth_runner
from tests.growth.growth_meter import Cost, Meter
from tests.growth.growth_table import KNOWN_FAULTS, TABLE, KnownFault, Row

PACKAGE = Path(twisted_kv.__file__).parent
API = Path(__file__).parents[2] / "docs" / "reference" / "autodoc.inc"
TASKS = (
    *("checkpoint", "restart", "snapshot", "expiry", "comparison", "move", "backup", "restore"),
    *("status", "metrics", "trimming", "sweeper", "eviction"),
)
ROW = Row("", lambda _: None)


def covered() -> set[str]:
    return {name for dimension in TABLE for row in dimension.rows for name in row.name.partition(":")[0].split(", ")}


def public_calls() -> set[str]:
    listed = re.findall(r"autoclass:: twisted_kv\.(?:Controller)?Clerk\n +:members: (.*)", API.read_text())
    assert len(listed) == 2
    return {name for names in listed for name in names.split(", ")}


def test_each_public_call_and_each_background_task_has_a_row() -> None:
    redis = {re.sub("_commands?$", "", path.stem) for path in PACKAGE.glob("listeners/redis/commands/*_command*.py")}
    etcd = {
        name for path in PACKAGE.glob("listeners/etcd/*.py") for name in re.findall(r'"/v3/(\w+)', path.read_text())
    }
    assert "hash" in redis and "lease" in etcd and {"put", "join"} <= public_calls()
    wanted = {*public_calls(), *TASKS, *[f"redis {name}" for name in redis], *[f"etcd {name}" for name in etcd]}
    assert wanted - covered() == set()


def test_rows_have_different_names_and_known_faults_name_rows() -> None:
    rows = [(dimension.name, row.name) for dimension in TABLE for row in dimension.rows]
    assert len(set(rows)) == len(rows)
    assert KNOWN_FAULTS.keys() <= set(rows)


@pytest.mark.parametrize("work", ["sorted(keys)", "keys.copy()", "[*keys]", "sum(keys)", "[k for k in keys if not k]"])
def test_work_in_c_and_in_comprehensions_is_counted(work: str) -> None:
    meter, costs = Meter(), []
    for keys in (dict.fromkeys(range(100)), dict.fromkeys(range(20_000))):
        with meter.measure():
            eval(work, {"keys": keys})
        costs.append(meter.cost.work)
    assert costs[1] > costs[0] + 2000


def test_each_column_can_fail() -> None:
    small, long, large = Cost(1000, 1000, 1000), TABLE[0].turn_max + 1, ROW.memory_max + 1
    assert growth_runner.find_faults(TABLE[0], ROW, [small, small, Cost(2000, long - 1, large - 1)]) == []
    assert growth_runner.find_faults(TABLE[0], ROW, [small, small, Cost(2001, long, large)]) == [
        "work",
        "turn",
        "memory",
    ]
    linear = ROW._replace(growth="n")
    assert growth_runner.find_faults(TABLE[0], linear, [small, small, small._replace(work=10_000)]) == []
    assert growth_runner.find_faults(TABLE[0], linear, [small, small, small._replace(work=100_000)]) == ["work"]


def test_a_known_fault_must_still_be_one_and_excuses_nothing_else() -> None:
    def passes(faults: list[str], limit: int = 0) -> bool:
        return growth_runner.judge(
            faults, Cost(10, 10, 10), KnownFault("a reason", {"work": limit}) if limit else None
        )[0]

    assert passes([]) and passes(["work"], 10)
    assert not any([passes(["work"]), passes([], 10), passes(["work"], 9), passes(["work", "turn"], 10)])


@pytest.mark.quick
@pytest.mark.pure
def test_a_sample_holds_and_a_call_that_reads_all_keys_does_not() -> None:
    (dimension,) = [dimension for dimension in TABLE if dimension.name == "keys, for calls"]
    rows = [row for row in dimension.rows if row.name in ("put, delete", "count", "lock", "items: all")]
    rows[2] = rows[2]._replace(growth="1")
    measured = growth_runner.measure(dimension._replace(usual=20, rows=rows))
    faults = {
        row.name: growth_runner.find_faults(TABLE[0], row, costs) for row, costs in zip(rows, measured, strict=True)
    }
    assert {name: found for name, found in faults.items() if found} == {"items: all": ["work"]}
