"""The files, units and commands in docs/operate/deploy.md and docs/controllers-and-groups/by-hand.md exist."""

import re
import shlex

import pytest

from tests.deploy.deployed_server_checks import DEPLOY
from twisted_kv.cli.all_commands import cli

ROOT = DEPLOY.parents[1]
DOCUMENT = (ROOT / "docs" / "operate" / "deploy.md").read_text()
_, BY_HAND = (ROOT / "docs" / "controllers-and-groups" / "by-hand.md").read_text().split("## On three machines")
LINES = [
    line
    for block in re.findall(r"^```sh\n(.*?)^```$", DOCUMENT + BY_HAND, re.DOTALL | re.MULTILINE)
    for line in block.splitlines()
    if line.strip()
]


def test_the_document_has_commands() -> None:
    assert len(LINES) > 10


@pytest.mark.parametrize("line", LINES)
def test_files_units_and_commands_exist(line: str) -> None:
    words = shlex.split(line)
    for word in words:
        if word.startswith(("docs/", "tests/")):
            assert list(ROOT.glob(word)), word
        if unit := re.fullmatch(r"(kv-\w+@)[\w-]+", word):
            assert (DEPLOY / "systemd" / f"{unit[1]}.service").exists(), word
    for command in re.findall(r"(?:^|[ '])twisted-kv ([a-z]+)", line):
        assert command in cli.commands


def test_every_directory_is_in_the_document() -> None:
    for folder in (path for path in DEPLOY.iterdir() if path.is_dir()):
        assert f"docs/deploy/{folder.name}" in DOCUMENT
