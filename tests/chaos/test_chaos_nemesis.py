"""The faults, the options of the command, and their description in README.md."""

from pathlib import Path

import pytest

from tests.chaos.chaos_command import Round, command_of, main, table
from tests.chaos.chaos_nemesis import FAULTS, Nemesis, select_faults
from tests.chaos.child.seeded_bugs import PLANTS

PAGE = Path(__file__).with_name("README.md").read_text()
ALL = {name for family in FAULTS.values() for name in family}


def test_every_fault_is_a_documented_method():
    for name in ALL:
        assert getattr(Nemesis, name).__doc__


def test_faults_are_selected_by_family_or_name():
    assert set(select_faults((), True, True)) == ALL
    assert set(select_faults(("stop", "wipe", "ring"), True, True)) == {
        "stop_one",
        "stop_leader",
        "stop_majority",
        "wipe",
        "ring",
    }
    with pytest.raises(KeyError, match="nonsense"):
        select_faults(("stop", "nonsense"), True, True)


def test_impossible_faults_are_omitted():
    """Failing syncs need a C compiler; a full disk needs a compiler or a mount."""
    assert ALL - set(select_faults((), False, True)) == set(FAULTS["disk"])
    assert ALL - set(select_faults((), False, False)) == {*FAULTS["disk"], *FAULTS["full"]}


def test_the_readme_describes_all_families_bugs_and_options():
    for name in [*FAULTS, *PLANTS]:
        assert f"| `{name}` |" in PAGE
    for option in main.params:
        assert any(f"`{text}" in PAGE or f" {text}" in PAGE for text in option.opts), option.opts


def test_the_command_that_repeats_the_faults(monkeypatch):
    """It keeps all options but the seed, the cluster and the record."""
    monkeypatch.setattr(
        "sys.argv", ["run.py", "--groups", "1", "--seed", "1", "--record", "r", "--cluster=4", "--no-churn"]
    )
    assert command_of(Round(7, 2, 3)) == "python -m tests.chaos.run --groups 1 --no-churn --seed 7 --cluster 2"


def test_rounds_with_seeded_bugs_and_void_rounds_do_not_count():
    """But the violations of void rounds do."""
    valid = Round(1, 1, 1, seconds=60.0, calls=500, faults={"wipe": 2})
    void = Round(1, 1, 2, seconds=60.0, void="too little", faults={"wipe": 1}, violations=["x"])
    planted = Round(1, 1, 3, seconds=60.0, plant="votes-forgotten", violations=["y"], faults={"wipe": 4})
    printed = table([valid, void, planted])
    for row in (
        "rounds | 1",
        "void rounds, not counted here | 1",
        "minutes | 1.0",
        "checked calls | 500",
        "`wipe` | 2",
    ):
        assert f"| {row} |" in printed
    assert "| **violations**, also in void rounds | 1 |" in printed
