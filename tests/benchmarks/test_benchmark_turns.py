"""Systems and versions take turns, and are compared within each round. No test checks a measured time."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from benchmarks.shared.child_processes import ROOT, Children, Failed
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.trees import OWN, Tree, trees_of
from benchmarks.shared.turns import RATE, Clients, System, Timing, Turn, TurnSample, run_by_turns, table

PEER, OLD, NEW = System("peer", ()), System("ours", (), Tree("old")), System("ours", (), OWN)


def test_ratios_are_taken_within_each_round() -> None:
    rates = {"peer": [10, 20, 40], "ours (old)": [1, 2, 4], "ours": [2, 4, 4]}
    samples = [TurnSample(name, "put", rate, 0, 0, 0) for name, own in rates.items() for rate in own]
    samples.append(TurnSample("ours", "job", 7, 0, 0, 0))
    assert table(RATE, [PEER, OLD, NEW], samples).lines == [
        ("peer", "20 (10–40)", ""),
        ("ours (old)", "2 (1–4)", ""),
        ("ours", "4 (2–4)", "7"),
        ("ours (old) ÷ peer", "0.10", ""),
        ("ours ÷ peer", "0.20 (0.10–0.20)", ""),
        ("ours ÷ ours (old)", "2.00 (1.00–2.00)", ""),
    ]


@pytest.mark.process
def test_the_order_alternates_and_the_warm_up_gives_the_length_of_a_turn(tmp_path: Path) -> None:
    calls: list[tuple[str, int]] = []

    def run(name: str, rate: int, count: int) -> Timing:
        calls.append((name, count))
        return Timing(count, count / rate)

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        yield Turn(PEER, "put", partial(run, "peer", 64), first_count=1)
        yield Turn(NEW, "put", partial(run, "ours", 8), first_count=1)

    assert run_by_turns("fake", start, [RATE], [], rounds=2, seconds=2.0, against=(), out=tmp_path) == 0
    assert calls == [("peer", 1), ("ours", 1), ("peer", 128), ("ours", 16), ("ours", 16), ("peer", 128)]
    assert len(json.loads((tmp_path / "fake.json").read_text())["samples"]) == 4


@pytest.mark.process
def test_another_version_runs_the_loads_of_this_clone(tmp_path: Path) -> None:
    for package in ("twisted_kv", "benchmarks"):
        (tmp_path / "other" / package).mkdir(parents=True)
        (tmp_path / "other" / package / "__init__.py").write_text("IS_OTHER = True")
    other, own = trees_of([str(tmp_path / "other")], tmp_path)
    program = "import twisted_kv, benchmarks.loads.dialogue; print(twisted_kv.IS_OTHER)"
    assert subprocess.check_output(other.command(sys.executable, "-c", program), cwd=ROOT, timeout=120) == b"True\n"
    assert own is OWN


@pytest.mark.process
def test_an_unknown_version_is_reported(tmp_path: Path) -> None:
    with pytest.raises(Failed, match="--against nowhere: it is neither a directory"):
        trees_of(["nowhere"], tmp_path)


@pytest.mark.process
def test_clients_share_the_operations_and_their_end_is_reported(tmp_path: Path) -> None:
    program = "from benchmarks.loads.dialogue import serve; serve({'idle': lambda count: None})"
    workspace = Workspace(tmp_path, Children(tmp_path))
    try:
        clients = Clients(workspace, "client", [sys.executable, "-c", program], count=3)
        assert [clients.run("idle", count, processes=3).operations for count in (2, 7)] == [2, 7]
        with pytest.raises(Failed, match=r"client-1 ended with status 1: .*KeyError: 'other'"):
            clients.run("other", 1)
    finally:
        workspace.children.stop()


def tables_of(name: str, out: Path, *options: str) -> Any:
    words = [sys.executable, "-m", "benchmarks", name, *options, f"--out={out}"]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return json.loads((out / "tables.json").read_text())["tables"]


@pytest.mark.long
@pytest.mark.process
def test_a_lock_and_a_job_take_the_time_of_two_puts(tmp_path: Path) -> None:
    [found] = tables_of("round-trips", tmp_path)
    figures = dict(zip(found["head"], found["lines"][0], strict=True))
    assert (figures["lock and release"], figures["take and finish a job"]) == ("2.0", "2.0")


def needs(*modules: str) -> pytest.MarkDecorator:
    has_all = shutil.which("redis-benchmark") and all(map(find_spec, modules))
    return pytest.mark.skipif(not has_all, reason="needs the programs of Redis, and the extra bench")


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize(
    ("words", "last_line"),
    [
        (f"batches --replicas=1 --against={ROOT}", f"twisted-kv ÷ twisted-kv ({ROOT})"),
        ("batches --replicas=1 --quotas=2", "twisted-kv ÷ twisted-kv (2 caches)"),
        ("job-queue --systems=node --workers=2", "kv-node"),
        ("new-client", "twisted-kv get ÷ importing Twisted only"),
        ("one-thread --no-etcd", "twisted-kv"),
        pytest.param("one-thread", "twisted-kv ÷ etcd", marks=needs("pyetcd")),
        pytest.param("job-queue --systems=rq,node --workers=2", "kv-node ÷ RQ on Redis", marks=needs("rq")),
        pytest.param("redis-floor", "kv-node ÷ floor", marks=needs()),
        pytest.param("celery-tasks --processes=1", "three servers ÷ Redis", marks=needs("celery")),
        pytest.param("dramatiq-tasks", "broker ÷ Redis listener", marks=needs("dramatiq")),
        pytest.param(
            "django-backends", "twisted_kv.django ÷ Redis listener", marks=needs("django_tasks_rq", "django.tasks")
        ),
    ],
    ids=[
        "batches",
        "quotas",
        "job-queue",
        "new-client",
        "one-thread",
        "etcd",
        "rq",
        "floor",
        "celery",
        "dramatiq",
        "django",
    ],
)
def test_a_short_run_measures_every_system(tmp_path: Path, words: str, last_line: str) -> None:
    name, *options = words.split()
    title, *figures = tables_of(name, tmp_path, *options, "--rounds=1", "--seconds=0")[0]["lines"][-1]
    assert title == last_line and figures[-1 if name == "django-backends" else 0]
