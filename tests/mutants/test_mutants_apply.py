"""Every seeded bug can be put into the package, and a hunt finds it or says why not."""

import ast
import builtins
import re
import symtable
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.mutants import hunt, mutant_table
from tests.mutants.mutant_list import ROOT, Change, DoesNotApply, Mutant, all_mutants, read_sources

MUTANTS = all_mutants()
RELIABLE_RUNS_MAX = 10
"""A bug that needed more runs may not be found at all after the next change of the simulator."""

pytestmark = pytest.mark.bugs


def global_names(table: symtable.SymbolTable) -> Iterator[str]:
    """Yield the global names that a scope and those within it use."""
    yield from (each.get_name() for each in table.get_symbols() if each.is_global() and each.is_referenced())
    for child in table.get_children():
        yield from global_names(child)


def undefined_names(source: str) -> set[str]:
    module = symtable.symtable(source, "module", "exec")
    defined = {each.get_name() for each in module.get_symbols() if each.is_assigned() or each.is_imported()}
    return {name for name in global_names(module) if not name.startswith("__")} - defined - set(dir(builtins))


def test_every_bug_applies_and_uses_only_names_that_exist() -> None:
    """After a renaming, a hunt would otherwise find a NameError or an ImportError in place of the bug."""
    sources = read_sources(ROOT)
    for mutant in MUTANTS:
        for path, text in mutant.apply(sources).items():
            assert text != sources[path] and not undefined_names(text), mutant.name
        for change in mutant.change:
            for statement in re.findall(r"^ *(from \S+ import .+)$", change.replace, re.MULTILINE):
                exec(statement, {})


def test_a_bug_follows_its_lines_to_another_file_and_indentation() -> None:
    mutant = Mutant("reads-odd", "", "", (), (Change("if a:\n    b()\n", "if not a:\n    b()\n"),))
    moved = {Path("one.py"): "elif a:\n    b()\n", Path("two.py"): "def f():\n    if a:\n        b()\n"}
    assert mutant.apply(moved) == {Path("two.py"): "def f():\n    if not a:\n        b()\n"}
    with pytest.raises(DoesNotApply, match="2 times"):
        mutant.apply({**moved, Path("three.py"): "if a:\n    b()\n"})
    with pytest.raises(DoesNotApply, match="0 times"):
        mutant.apply({})


def test_every_bug_was_found_soon_by_the_simulation_or_has_a_test_that_exists() -> None:
    rows = mutant_table.read()
    assert sorted(rows) == [mutant.name for mutant in MUTANTS]
    for mutant in MUTANTS:
        assert rows[mutant.name].runs or rows[mutant.name].found_by == mutant.test, mutant.name
        assert mutant.test or mutant_table.runs(mutant.name) <= RELIABLE_RUNS_MAX, f"{mutant.name} needs a test"
        if mutant.test:
            file, _, name = mutant.test.partition("::")
            assert name in {getattr(each, "name", "") for each in ast.parse((ROOT / file).read_text()).body}


@pytest.mark.long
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


def test_a_bug_in_a_compiled_module_cannot_run(tmp_path: Path) -> None:
    """Python would load the compiled module, which does not have the bug."""
    all_hunts = hunt.Hunt(tmp_path, 0, [], None)
    (tmp_path / "unpatched/twisted_kv/client/routing/failed_attempts.abi3.so").touch()
    verdict = all_hunts.hunt(next(each for each in MUTANTS if each.name == "client-lost-answer-means-not-sent"))
    assert verdict.verdict == hunt.BROKEN and "failed_attempts.py is compiled" in verdict.by
