"""Parses all commands in the documents with the programs' own parsers, without running them.

Pages whose commands are run have their own tests (``page_runner.py``).
"""

import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from itertools import dropwhile
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from tests.support.programs import python
from twisted_kv.cli.all_commands import cli
from twisted_kv.server.controller import Options as ControllerOptions
from twisted_kv.server.group import Options as GroupOptions
from twisted_kv.server.host import Options as HostOptions
from twisted_kv.server.node import Options as NodeOptions

ROOT = Path(__file__).resolve().parents[2]
RUN_PAGES = ("procedures.md", "backup.md", "upgrade.md", "losses.md")
RUN_SECTION = re.compile(r"^## A local cluster$.*?(?=^## )", re.DOTALL | re.MULTILINE)
OWN_SCRIPTS = ("quickstart.md", "tutorial.md", "django.md")
"""Pages whose scripts the reader writes. They are not in the repository, so these pages have their own tests."""
ALL_PAGES = (*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "tests").rglob("README.md"))
PAGES = [page for page in ALL_PAGES if page.name not in RUN_PAGES]
SERVICES = {
    "kv-controller": ControllerOptions,
    "kv-group": GroupOptions,
    "kv-node": NodeOptions,
    "kv-host": HostOptions,
}
BEFORE_PROGRAM = re.compile(r"do|until|[A-Z_]+=.*")
BLOCK = re.compile(r"^```(\S*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def commands(block: str) -> Iterator[list[str]]:
    """Return the words of every simple command, without the substitutions of a shell."""
    for line in block.replace("\\\n", " ").splitlines():
        words = shlex.shlex(line.removeprefix("$ "), posix=True, punctuation_chars=True)
        words.whitespace_split = True
        command: list[str] = []
        for word in [*words, ";"]:
            if word and set(word) <= set("();<>|&"):
                yield command
                command = []
            else:
                command.append(word)


def arguments_of(program: str) -> list[tuple[str, list[str]]]:
    """Return (page, arguments) for every command that runs this program."""
    found = []
    for page in PAGES:
        for language, block in BLOCK.findall(RUN_SECTION.sub("", page.read_text())):
            for command in commands(block) if language in ("sh", "console") else ():
                first, *words = [*dropwhile(BEFORE_PROGRAM.fullmatch, command)] or [""]
                if first.rpartition("/")[2] == program:
                    found.append((page.name, words))
    return found


@pytest.mark.parametrize(("page", "words"), arguments_of("twisted-kv"), ids=lambda each: str(each)[:80])
def test_twisted_kv_accepts_the_arguments(page: str, words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in (click.File, click.Path):
        monkeypatch.setattr(kind, "convert", lambda self, value, parameter, ctx: value)
    monkeypatch.setattr(click.Command, "invoke", lambda self, ctx: None)
    cli.main(words, standalone_mode=False)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the certificates that the pages name."""
    directory = tmp_path_factory.mktemp("certificates")
    made = CliRunner().invoke(cli, ["certs", "--out", str(directory / "certs"), "controller/1", "node/1"])
    assert made.exit_code == 0, made.output
    return directory


@pytest.mark.parametrize(("page", "words"), arguments_of("twistd"), ids=lambda each: str(each)[:80])
def test_the_services_accept_the_arguments(
    page: str, words: list[str], certificates: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(certificates)
    [position] = [position for position, word in enumerate(words) if word in SERVICES]
    SERVICES[words[position]]().parseOptions(words[position + 1 :])


SCRIPT_CALLS = [
    words[1:] if words[0] == "-m" else words for page, words in arguments_of("python") if page not in OWN_SCRIPTS
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "script", sorted({name for name, *_ in SCRIPT_CALLS if name.startswith("tests.") or name.endswith(".py")})
)
def test_scripts_have_the_options(script: str) -> None:
    """Checks only the names of options, not their values."""
    environment = {**os.environ, "COLUMNS": "200"}
    command = python(script, "--help") if script.endswith(".py") else python("-m", script, "--help")
    ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=True)
    known = set(re.findall(r"--[a-z-]+", ended.stdout))
    used = {word for words in SCRIPT_CALLS if words[0] == script for word in words if word.startswith("--")}
    assert used <= known


def test_commands_are_found() -> None:
    assert len(arguments_of("twisted-kv")) > 20
    assert {page for page, _ in arguments_of("twistd")} >= {"README.md", "console.md", "options.md", "certificates.md"}
