"""The program .ci/run, in a repository of its own whose stages only note that they have run."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
STAGE = """echo "$1" >>build/ran
[ ! -e "build/fails-$1" ] || exit "$(cat "build/fails-$1")"
"""

pytestmark = [pytest.mark.process, pytest.mark.skipif(not shutil.which("git"), reason="needs git")]


class Checks:
    def __init__(self, path: Path) -> None:
        self.path = path
        shutil.copytree(ROOT / ".ci", path / ".ci")
        (path / ".ci" / "stage").write_text(STAGE)
        (path / ".gitignore").write_text("build\n")
        (path / "build").mkdir()
        self.commit()

    def commit(self) -> None:
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        for words in (["init", "-q"], ["add", "."], [*identity, "commit", "-qm", "first"]):
            subprocess.run(["git", *words], cwd=self.path, check=True, capture_output=True)

    def run(self, *words: str) -> tuple[int, list[str]]:
        """Return the exit status, and the stages that have run."""
        (ran := self.path / "build" / "ran").write_text("")
        ended = subprocess.run(["bash", ".ci/run", *words], cwd=self.path, capture_output=True, check=False)
        return ended.returncode, [name for name in ran.read_text().split() if name != "install"]

    def write(self, name: str, text: str) -> None:
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(text)


@pytest.fixture
def checks(tmp_path: Path) -> Checks:
    return Checks(tmp_path)


def test_every_change_gets_the_same_stages_and_a_failure_stops_no_other(checks: Checks) -> None:
    checks.write("build/fails-slow", "1")
    status, ran = checks.run()
    assert (status, sorted(ran)) == (1, ["docs", "lint", "short-upgrade", "simulation", "slow", "tests"])
    assert checks.run("lint", "long:2/5") == (0, ["lint", "long:2/5"])
    assert checks.run("lind") == checks.run("all", "lint") == checks.run("since", "no-commit") == (2, [])


def test_a_change_selects_the_stages_that_concern_it(checks: Checks) -> None:
    assert checks.run("since", "HEAD") == (0, [])
    checks.write("twisted_kv/web/new.py", "")
    assert checks.run("since", "HEAD") == (
        0,
        ["growth", "console", "examples", *[f"long:{part}/8" for part in range(1, 9)]],
    )


def test_prose_comments_and_docstrings_select_only_the_examples(checks: Checks) -> None:
    checks.write("twisted_kv/web/page.py", '"""Old."""\nTEXT = "a"\n')
    checks.commit()
    checks.write("twisted_kv/web/page.py", '"""New."""\n\nTEXT = "a"  # why\n"""More."""\n')
    checks.write("tests/chaos/README.md", "new")
    assert checks.run("since", "HEAD") == (0, [])
    checks.write("docs/operate/hosts.md", "new")
    assert checks.run("since", "HEAD") == (0, ["examples"])


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("twisted_kv/page.py", 'TEXT = "b"'),
        ("twisted_kv/page.py", "TEXT = ("),
        ("tests/upgrades/recipes.md", "test data"),
        ("docs/deploy/systemd/kv-host.service", "[Unit]"),
    ],
)
def test_strings_test_data_and_deployment_files_are_code(checks: Checks, name: str, text: str) -> None:
    checks.write(name, 'TEXT = "a"')
    checks.commit()
    checks.write(name, text)
    assert "long:1/8" in checks.run("since", "HEAD")[1]


def test_all_goes_on_where_it_has_failed_and_leaves_out_only_what_is_named(checks: Checks) -> None:
    checks.write("build/fails-hosts", "77")
    checks.write("build/fails-fuzz", "1")
    status, everything = checks.run("all")
    assert status == 1 and len(everything) > 30
    (checks.path / "build" / "fails-fuzz").unlink()
    assert checks.run("all") == (1, ["fuzz", "hosts"])
    assert checks.run("all", "--except", "hosts") == (0, [])
    assert checks.run("hosts") == (0, ["hosts"])
    checks.write("README.md", "changed")
    checks.commit()
    quick = ["tests", "slow", "simulation", "lint", "docs", "short-upgrade", "examples"]
    assert checks.run("all", "--except", "hosts") == (0, quick)
    checks.write("setup.py", "changed")
    assert checks.run("all", "--except", "hosts") == (0, [name for name in everything if name != "hosts"])


def test_every_stage_is_defined_and_described_and_every_pattern_names_files(checks: Checks) -> None:
    listed = subprocess.run(["bash", ROOT / ".ci" / "run", "list"], capture_output=True, text=True, check=True)
    defined = re.findall(r"^([a-z][a-z0-9-]*)(?: \| long:\*)?\)", (ROOT / ".ci" / "stage").read_text(), re.MULTILINE)
    assert sorted([*listed.stdout.split(), "install"]) == sorted(defined)
    assert [name for name in listed.stdout.split() if f"`{name}`" not in (ROOT / "CONTRIBUTING.md").read_text()] == []
    folders = ("twisted", "twisted_kv", "tests", "docs", "benchmarks", "requirements", ".github")
    paths = [*[path for folder in folders for path in (ROOT / folder).rglob("*")], *ROOT.iterdir()]
    files = "\n".join(str(path.relative_to(ROOT)) for path in paths)
    patterns = " ".join(re.findall(r"^[a-z]\S* +(.+)", (ROOT / ".ci" / "concerns").read_text(), re.MULTILINE))
    assert [word for word in re.findall(r"[\w.][\w./]*", patterns) if word not in files] == []
