"""The versions of twisted-kv that take turns in one run: the package of this clone, and those of ``--against``.

All of them get the loads of this clone, so a load may use only what every compared version has.
"""

import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from benchmarks.shared.child_processes import ROOT, Failed

against_option = click.option(
    "--against",
    multiple=True,
    metavar="COMMIT|DIRECTORY",
    help="Also measure this version, in the same rounds. A commit runs as pure Python. Can be repeated.",
)

_DESCRIBE: Final = (
    "from twisted_kv._version import __version__, is_compiled; "
    "print(__version__, '(compiled)' if is_compiled() else '(pure Python)')"
)


@dataclass(frozen=True)
class Tree:
    """One version.

    Attributes:
        name: in tables; empty for the package of this clone.
        prefix: of the names of its processes and directories.
        environment: the words before a command that make it import this version.
    """

    name: str = ""
    prefix: str = ""
    environment: tuple[str, ...] = ()

    def command(self, *words: str) -> list[str]:
        """Return a command that runs with this version."""
        return [*self.environment, *words]

    def describe(self) -> str:
        """Return its version and its build. Raises Failed."""
        words = self.command(sys.executable, "-c", _DESCRIBE)
        ended = subprocess.run(words, capture_output=True, text=True, check=False)
        if ended.returncode != 0:
            raise Failed(f"{self.name} cannot be imported: {ended.stderr.strip().splitlines()[-1]}")
        return f"the baseline, {self.name}, is twisted-kv {ended.stdout.strip()}"


OWN: Final = Tree()


def trees_of(against: Sequence[str], directory: Path) -> list[Tree]:
    """Return the trees of ``--against``, and then that of this clone.

    Args:
        directory: for the files of commits.

    Raises:
        Failed: one is neither a commit nor a directory with the package.
    """
    trees = []
    for number, name in enumerate(dict.fromkeys(against), 1):
        own = directory / f"tree-{number}"
        own.mkdir()
        (own / "benchmarks").symlink_to(ROOT / "benchmarks")
        package = Path(name).resolve()
        if not (package / "twisted_kv").is_dir():
            package = _export(name, own)
        # Without PYTHONSAFEPATH, the working directory would come first, and with it the package of this clone.
        trees.append(Tree(name, f"tree-{number}-", ("env", "PYTHONSAFEPATH=1", f"PYTHONPATH={own}:{package}")))
    return [*trees, OWN]


def _export(commit: str, target: Path) -> Path:
    words = ["git", "archive", "--end-of-options", commit, "twisted_kv", "twisted"]
    archive = subprocess.run(words, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        raise Failed(f"--against {commit}: it is neither a directory that contains twisted_kv nor a commit of {ROOT}")
    subprocess.run(["tar", "-x"], cwd=target, input=archive.stdout, check=True)
    return target
