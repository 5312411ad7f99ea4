"""Reads the seeded bugs, and puts them into copies of the package, so that the working tree never contains one.

README.md describes the files in ``bugs/``.
"""

import re
import shutil
import subprocess
import textwrap
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
BUGS = HERE / "bugs"
AREAS = tuple(sorted(path.stem for path in BUGS.glob("*.toml")))
COPIED = ("twisted_kv", "twisted", "tests", "docs", "pyproject.toml", "setup.py", "README.md")


class DoesNotApply(Exception):
    """A text to find is missing from the package, or occurs more than once."""


class Change(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Whole lines of the package, at any indentation, and the lines that replace them."""

    find: str
    replace: str

    @property
    def pattern(self) -> re.Pattern[str]:
        """Matches the lines to find; its group is their indentation."""
        first, *others = self._without_margin(self.find)
        lines = [f"^( *){re.escape(first)}", *(line and rf"\1{re.escape(line)}" for line in others)]
        return re.compile("\n".join(lines) + "\n", re.MULTILINE)

    @property
    def replacement(self) -> str:
        """The new lines."""
        return "".join(line + "\n" for line in self._without_margin(self.replace))

    def _without_margin(self, text: str) -> list[str]:
        """Return the lines of one of the texts, without the indentation that all lines of both have."""
        lines = [line for line in (*self.find.splitlines(), *self.replace.splitlines()) if line.strip()]
        margin = min(len(line) - len(line.lstrip()) for line in lines)
        return [line[margin:] for line in text.splitlines()]


class Mutant(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One seeded bug; README.md explains the fields."""

    name: str
    breaks: str
    hazards: str
    plans: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    change: tuple[Change, ...]
    public: str = ""
    test: str = ""
    why: str = ""

    @property
    def area(self) -> str:
        return self.name.partition("-")[0]

    @property
    def digest(self) -> str:
        """Identifies the changes in the results of a hunt."""
        return f"{zlib.crc32(msgspec.json.encode(self.change)):08x}"

    def apply(self, sources: Mapping[Path, str]) -> dict[Path, str]:
        """Return the files that the bug changes, with their new text.

        Raises:
            DoesNotApply: a text to find does not occur exactly once in the sources.
        """
        changed: dict[Path, str] = {}
        for change in self.change:
            longest_line = max(change.find.splitlines(), key=len).strip()
            candidates = {path: text for path, text in {**sources, **changed}.items() if longest_line in text}
            matches = [(path, match) for path, text in candidates.items() for match in change.pattern.finditer(text)]
            if len(matches) != 1:
                raise DoesNotApply(f"{self.name}: the package contains this text {len(matches)} times:\n{change.find}")
            [(path, match)] = matches
            before, after = match.string[: match.start()], match.string[match.end() :]
            changed[path] = before + textwrap.indent(change.replacement, match[1]) + after
        return changed


def all_mutants() -> list[Mutant]:
    """Return the seeded bugs of all areas, sorted by name."""
    mutants: list[Mutant] = []
    for path in BUGS.glob("*.toml"):
        try:
            mutants += msgspec.toml.decode(path.read_bytes(), type=dict[str, list[Mutant]])["bug"]
        except msgspec.DecodeError as error:
            raise SystemExit(f"{path}: {error}") from None
    return sorted(mutants, key=lambda mutant: mutant.name)


def read_sources(tree: Path) -> dict[Path, str]:
    """Return the modules that can get a bug, by their paths within the tree: all but those of the simulator."""
    paths = [path.relative_to(tree) for path in (tree / "twisted_kv").rglob("*.py")]
    return {path: (tree / path).read_text() for path in paths if "simulation" not in path.parts}


def copy_tree(target: Path, ref: str | None = None) -> None:
    """Copy the package and its tests.

    Args:
        target: an empty directory.
        ref: git revision; None: the working tree.
    """
    if ref is not None:
        archive = subprocess.run(["git", "-C", ROOT, "archive", ref], check=True, capture_output=True)
        subprocess.run(["tar", "-x", "-C", target], input=archive.stdout, check=True)
        return
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, target / name, ignore=shutil.ignore_patterns("__pycache__", ".hypothesis"))
        else:
            shutil.copy(source, target)
