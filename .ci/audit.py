"""Looks for known vulnerabilities in what is locked: ``python .ci/audit.py [--advisories FILE]``.

With FILE it asks nobody: FILE holds advisories in the OSV format, one as JSON, many as a JSON array, one a line, or a
zip of such files, as osv.dev has one for PyPI. Without, pip-audit asks its service. Whatever is found must be answered
in ``requirements/answers.toml``, under its id, with a reason. Exits with 0 if nothing is left to answer, with 1 if
something is, and with 4 if it could not be looked at all: that is never taken for "nothing was found".
"""

import argparse
import json
import re
import subprocess
import sys
import tomllib
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

ROOT = Path(__file__).resolve().parent.parent
LOCKS = tuple(ROOT / "requirements" / name for name in ("runtime.lock", "test.lock"))
ANSWERS = ROOT / "requirements" / "answers.toml"
NOT_AUDITED = 4
_OFFLINE = "give --advisories FILE to look offline"

Finding = tuple[str, str, str]
"""Package, version, id of the advisory."""


class CannotLook(Exception):
    """One line: why nothing was looked at."""


def main(arguments: Sequence[str]) -> int:
    """Look; say what was found and what is answered."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--advisories", type=Path, metavar="FILE")
    given = parser.parse_args(arguments).advisories
    locked = {pin for lock in LOCKS for pin in pins(lock.read_text())}
    answers: Mapping[str, str] = tomllib.loads(ANSWERS.read_text())
    unseen = ""
    try:
        found, unseen = asked() if given is None else (compared(locked, advisories(given)), "")
    except CannotLook as error:
        say(f"NOT AUDITED: {error}")
        return NOT_AUDITED
    for package, version, name in found:
        say(f"{package} {version}: {name}: " + (answers.get(name) or "not answered in requirements/answers.toml"))
    left = [finding for finding in found if not answers.get(finding[2])]
    if unseen:
        say(f"NOT AUDITED: {unseen}; {len(found)} found in the others, {len(left)} not answered")
        return 1 if left else NOT_AUDITED
    say(f"audited {len(locked)} packages: {len(found)} found, {len(left)} not answered")
    return 1 if left else 0


def pins(lock: str) -> Iterator[tuple[str, Version]]:
    """(package, version) of every line."""
    for name, version in re.findall(r"^([A-Za-z0-9._-]+)==([^ ]+)", lock, re.MULTILINE):
        yield canonicalize_name(name), Version(version)


def advisories(path: Path) -> Iterator[dict[str, Any]]:
    """All that are in a file.

    Raises:
        CannotLook: there are none, or it cannot be read.
    """
    try:
        if zipfile.is_zipfile(path):
            with zipfile.ZipFile(path) as archive:
                texts = [archive.read(name).decode() for name in archive.namelist() if name.endswith(".json")]
        else:
            texts = [path.read_text()]
        found = [each for text in texts for each in _entries(text)]
    except (OSError, ValueError, zipfile.BadZipFile) as error:
        raise CannotLook(f"{path}: {error}") from None
    if not found:
        raise CannotLook(f"{path} holds no advisory")
    yield from found


def _entries(text: str) -> list[dict[str, Any]]:
    try:
        value = json.loads(text)
    except ValueError:
        value = [json.loads(line) for line in text.splitlines() if line.strip()]
    entries = value if isinstance(value, list) else [value]
    if not all(isinstance(each, dict) and "id" in each and "affected" in each for each in entries):
        raise ValueError("not advisories in the OSV format")
    return entries


def compared(locked: set[tuple[str, Version]], known: Iterator[dict[str, Any]]) -> list[Finding]:
    """What is locked and affected."""
    versions: dict[str, set[Version]] = {}
    for package, version in locked:
        versions.setdefault(package, set()).add(version)
    return sorted(
        {
            (package, str(version), advisory["id"])
            for advisory in known
            if not advisory.get("withdrawn")
            for affected in advisory["affected"]
            if affected.get("package", {}).get("ecosystem") == "PyPI"
            for package in [canonicalize_name(affected["package"]["name"])]
            for version in versions.get(package, ())
            if is_affected(version, affected)
        }
    )


def is_affected(version: Version, affected: Mapping[str, Any]) -> bool:
    """Whether a version is listed, or lies in a range."""
    if version in map(_version, affected.get("versions", ())):
        return True
    ranges = [each for each in affected.get("ranges", ()) if each.get("type") == "ECOSYSTEM"]
    return any(_in_range(version, each.get("events", ())) for each in ranges)


def _in_range(version: Version, events: Sequence[Mapping[str, str]]) -> bool:
    inside = False
    turns = [(_version(text), kind) for event in events for kind, text in event.items()]
    for turn, kind in sorted((turn, kind) for turn, kind in turns if turn is not None):
        if kind == "introduced" and version >= turn:
            inside = True
        elif (kind == "fixed" and version >= turn) or (kind == "last_affected" and version > turn):
            inside = False
    return inside


def _version(text: str) -> Version | None:
    try:
        return Version(text)
    except InvalidVersion:
        return None


def asked() -> tuple[list[Finding], str]:
    """What pip-audit finds, and at what it could not look: a package that its service does not know, as a mirror of the
    index knows none, it passes over and ends well.

    Raises:
        CannotLook: it is not there, or tells nothing.
    """
    found: set[Finding] = set()
    skipped: dict[str, str] = {}
    for lock in LOCKS:
        options = ["--require-hashes", "--disable-pip", "--format", "json", "-r", lock]
        command = [sys.executable, "-m", "pip_audit", *options]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        try:
            told = json.loads(ended.stdout)["dependencies"]
        except ValueError, KeyError:
            why = (ended.stderr.strip().splitlines() or ["it says nothing"])[-1]
            raise CannotLook(f"pip-audit: {why[:200]}; {_OFFLINE}") from None
        skipped |= {each["name"]: each["skip_reason"] for each in told if "skip_reason" in each}
        found |= {(each["name"], each["version"], flaw["id"]) for each in told for flaw in each.get("vulns", ())}
    if not skipped:
        return sorted(found), ""
    return sorted(found), f"pip-audit passed over {len(skipped)} packages ({next(iter(skipped.values()))}); {_OFFLINE}"


def say(line: str) -> None:
    """One line, at once."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
