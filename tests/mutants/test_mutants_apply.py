"""Every seeded bug applies and has a valid header, every hazard has one, and found.tsv has the result of each."""

from __future__ import annotations

import ast
from collections import Counter
from dataclasses import asdict
from pathlib import Path

import hunt
import mutant_table
import pytest
from mutant_list import (
    REPLACED,
    ROOT,
    SIMULATION,
    BadPatch,
    Mutant,
    all_mutants,
    apply,
    by_hazard,
    copy_tree,
    patched_files,
    read_mutant,
)

MUTANTS = all_mutants()
CORE = {*range(1, 38), *range(40, 47)}
"""Hazards of the core; 38 and 39 are changes of voters, which do not exist yet."""
COUNT_MIN = {
    "election": 12,
    "replication": 12,
    "reads": 6,
    "storage": 6,
    "snapshots": 6,
    "sessions": 6,
    "migration": 12,
    "permissions": 12,
    "paxos": 20,
}

ONE = """Name: election-odd
Area: election
Breaks: Something that goes on
  in a second line.
Hazards: 1, 22, S3.2, S14
Plan: crashes, everything
Expect: simulation

--- a/twisted_kv/codec.py
+++ b/twisted_kv/codec.py
"""


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("tree")
    copy_tree(path)
    return path


def test_every_patch_applies_and_changes_only_the_package(tree: Path) -> None:
    assert {mutant.name: found for mutant in MUTANTS if (found := problem(mutant, tree))} == {}


def problem(mutant: Mutant, tree: Path) -> str:
    """Return what is wrong with a patch, or an empty string. The tree is the same afterwards."""
    files = patched_files(mutant)
    if not all(file.startswith("twisted_kv/") and "simulation/" not in file for file in files):
        return f"it changes {files}"
    before = {file: (tree / file).read_text() for file in files}
    try:
        if refused := apply(mutant, tree):
            return refused
        for file in files:
            after = (tree / file).read_text()
            if after == before[file]:
                return f"{file} is unchanged"
            ast.parse(after)
    except SyntaxError as error:
        return str(error)
    finally:
        for file, text in before.items():
            (tree / file).write_text(text)
    return ""


def test_a_patch_that_does_not_apply_is_reported(tmp_path: Path, tree: Path) -> None:
    path = tmp_path / "election-odd.patch"
    path.write_text(ONE + "@@ -1,1 +1,1 @@\n-a missing line\n+another line\n")
    assert "patch does not apply" in apply(read_mutant(path), tree)


def test_every_area_has_enough_mutants() -> None:
    count = Counter(mutant.area for mutant in MUTANTS)
    assert len(MUTANTS) >= 75
    assert {area: count[area] for area in COUNT_MIN if count[area] < COUNT_MIN[area]} == {}


def test_every_hazard_of_the_core_has_a_mutant() -> None:
    assert CORE - set(by_hazard(MUTANTS)) == set()


def test_every_directed_test_exists() -> None:
    missing = []
    for mutant in MUTANTS:
        if mutant.directed:
            file, _, name = mutant.directed.partition("::")
            functions = ast.parse((ROOT / file).read_text()).body if (ROOT / file).is_file() else []
            if name not in {getattr(function, "name", "") for function in functions}:
                missing.append(f"{mutant.name}: {mutant.directed}")
    assert missing == []


def test_replaced_mutants_are_listed_with_a_reason() -> None:
    text = REPLACED.read_text()
    rows = [[cell.strip(" `") for cell in line.split("|")] for line in text.splitlines() if line.startswith("| `")]
    names = {mutant.name for mutant in MUTANTS}
    assert {mutant.replaces for mutant in MUTANTS if mutant.replaces} == {row[1] for row in rows}
    for _, replaced, successor, why, _ in rows:
        assert replaced not in names and successor in names and len(why) > 40


def test_the_table_has_every_mutant_and_the_document_its_totals() -> None:
    rows = mutant_table.read()
    assert set(rows) == {mutant.name for mutant in MUTANTS}
    simulated = sum(bool(row.runs) for row in rows.values())
    manual = " ".join((ROOT / "docs" / "guarantees.md").read_text().split())
    assert f"of {len(rows)} seeded bugs, {simulated} are found by simulation and {len(rows) - simulated} by" in manual


def test_every_mutant_is_found_and_most_by_simulation() -> None:
    runs = {mutant.name: mutant_table.runs(mutant.name) for mutant in MUTANTS}
    assert len([name for name, needed in runs.items() if 0 < needed <= 1000]) >= 0.9 * len(MUTANTS)
    rows = mutant_table.read()
    for mutant in MUTANTS:
        if not runs[mutant.name]:
            assert mutant.directed and rows[mutant.name].found_by == mutant.directed
            assert len(mutant.why) > 40, f"{mutant.name} has no reason why the simulation misses it"


def test_the_table_keeps_rows_without_a_new_verdict(tmp_path: Path) -> None:
    path = tmp_path / "found.tsv"
    caught = hunt.Verdict("b", "11", hunt.CAUGHT, 3, "crashes/paxos", 7, "durable, done")
    directed = hunt.Verdict("a", "22", hunt.DIRECTED, 20, by="tests/test_codec.py::test_one")
    survived = hunt.Verdict("a", "22", hunt.SURVIVED, 20)
    mutant_table.write(path, ["a", "b"], {found.name: asdict(found) for found in (caught, directed)})
    assert mutant_table.read(path) == {
        "a": ("a", "", "", "", "tests/test_codec.py::test_one"),
        "b": ("b", "3", "crashes/paxos", "7", "durable, done"),
    }
    mutant_table.write(path, ["a", "b"], {"a": asdict(survived)})
    assert [row.found_by for row in mutant_table.read(path).values()] == ["SURVIVED (20 runs)", "durable, done"]
    mutant_table.write(path, ["b"], {})
    assert list(mutant_table.read(path)) == ["b"]


def test_a_header_is_read(tmp_path: Path) -> None:
    path = tmp_path / "election-odd.patch"
    path.write_text(ONE)
    mutant = read_mutant(path)
    assert mutant.breaks == "Something that goes on in a second line."
    assert (mutant.hazards, mutant.scenarios) == ((1, 22), ("2", "14"))
    assert (mutant.plans, mutant.expect, mutant.directed) == (("crashes", "everything"), SIMULATION, "")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("Name: election-odd", "Name: another"),
        ("Area: election", "Area: unknown"),
        ("Plan: crashes, everything\n", ""),
        ("Hazards: 1,", "Hazards: one,"),
        ("Expect: simulation", "Expect: unknown"),
        ("Area: election", "Area: election\nArea: election"),
        ("Area: election", "Aria: election"),
        ("\n\n---", "\n---"),
    ],
)
def test_invalid_headers_are_refused(old: str, new: str, tmp_path: Path) -> None:
    path = tmp_path / "election-odd.patch"
    path.write_text(ONE.replace(old, new))
    with pytest.raises(BadPatch):
        read_mutant(path)


def test_saved_verdicts_are_continued(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    caught = hunt.Verdict("a", "11", hunt.CAUGHT, 3, "crashes", 3, "one leader per term")
    survived = hunt.Verdict("b", "22", hunt.SURVIVED, 20)
    path.write_text("".join(hunt.line_of(verdict) for verdict in (survived, caught)))
    assert hunt.recorded(path) == {"11": caught, "22": survived}
    assert hunt.is_done(caught, 1000)
    assert hunt.is_done(survived, 20)
    assert not hunt.is_done(survived, 21)
    assert not hunt.is_done(None, 1)


@pytest.mark.long
@pytest.mark.slow
def test_a_hunt_finds_two_mutants(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """One by the simulation, and one by its directed test."""
    results = tmp_path / "results.jsonl"
    names = ["replica-messages-before-the-save", "client-page-ends-with-the-longest-answer"]
    assert hunt.main([*names, "--seeds", "2", "--results", str(results)]) == 0
    verdicts = {verdict.name: verdict for verdict in hunt.recorded(results).values()}
    assert verdicts[names[0]].verdict == hunt.CAUGHT and verdicts[names[0]].by.startswith("saved before sent")
    assert verdicts[names[1]].verdict == hunt.DIRECTED and verdicts[names[1]].by.endswith("once_and_in_order")
    assert hunt.main([*names, "--seeds", "2", "--results", str(results)]) == 0
    assert "0 of them to be tested" in capsys.readouterr().out


def test_a_sample_is_drawn_from_quickly_found_mutants(monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty sample is an error, since it would pass."""
    fast = {mutant.name for mutant in MUTANTS[:9]}
    monkeypatch.setattr(mutant_table, "runs", lambda name: 5 if name in fast else 6)
    drawn = [{mutant.name for mutant in hunt.rotated(6, 20, seed)} for seed in (1, 1, 2)]
    assert drawn[0] == drawn[1] != drawn[2]
    assert all(len(names) == 6 and names <= fast for names in drawn)
    monkeypatch.setattr(mutant_table, "runs", lambda name: 0)
    with pytest.raises(SystemExit):
        hunt.rotated(6, 20, 1)


def test_runs_of_a_mutant_use_its_core(tmp_path: Path) -> None:
    """They use its own plans and all others."""
    all_hunts = hunt.Hunt(tmp_path, 60, [], None)
    plans = {mutant.name: {plan for plan, _ in all_hunts.runs_of(mutant)} for mutant in MUTANTS}
    assert all(plan.endswith("/paxos") for plan in plans["paxos-learners-count"])
    assert not any("/" in plan for plan in plans["replication-learners-count"])
    assert {"cores/paxos", "wipes/paxos", "calm/paxos"} <= plans["paxos-learners-count"]


def test_a_patch_of_a_compiled_module_cannot_run(tmp_path: Path) -> None:
    """Python would load the compiled module, which does not have the bug."""
    all_hunts = hunt.Hunt(tmp_path, 0, [], None)
    (tmp_path / "unpatched/twisted_kv/client/leader_client.abi3.so").touch()
    verdict = all_hunts.hunt(next(each for each in MUTANTS if each.name == "client-lost-answer-means-not-sent"))
    assert verdict.verdict == hunt.BROKEN and "leader_client.py is compiled" in verdict.by


def test_an_unknown_mutant_is_refused() -> None:
    with pytest.raises(SystemExit, match="no mutant election-nowhere"):
        hunt.main(["election-nowhere"])
