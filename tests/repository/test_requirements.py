"""The lock files in requirements/ fit pyproject.toml, are complete, and have hashes and no URLs."""

import re
import tomllib
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).resolve().parents[2]
PROJECT: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = {"runtime": ("tls", "metrics"), "test": ("test", "metrics")}
HASH = re.compile(r"sha256:[0-9a-f]{64}")


def pins(name: str) -> dict[str, list[Requirement]]:
    """Return name → its lines; there are several if versions differ by system or by Python."""
    text = (ROOT / "requirements" / f"{name}.lock").read_text()
    found: dict[str, list[Requirement]] = {}
    for line in re.sub(r" *\\\n *", " ", text).splitlines():
        pin, *hashes = line.split(" --hash=")
        pinned = Requirement(pin)
        assert str(pinned.specifier).startswith("=="), f"{name}.lock: {pin} is no single version"
        assert pinned.url is None, f"{name}.lock: {pin} names a place"
        assert hashes and all(map(HASH.fullmatch, hashes)), f"{name}.lock: {pin} has no hashes"
        found.setdefault(canonicalize_name(pinned.name), []).append(pinned)
    return found


def version_of(pinned: Requirement) -> Version:
    [version] = pinned.specifier
    return Version(version.version)


def required(extras: tuple[str, ...]) -> list[Requirement]:
    """Return the requirements in pyproject.toml, those of the extras included."""
    optional = PROJECT["optional-dependencies"]
    found = [Requirement(text) for text in PROJECT["dependencies"]]
    waiting = list(extras)
    while waiting:
        for text in optional[waiting.pop()]:
            requirement = Requirement(text)
            if requirement.name == PROJECT["name"]:
                waiting += requirement.extras
            else:
                found.append(requirement)
    return found


@pytest.mark.parametrize("name", EXTRAS)
def test_every_requirement_is_locked_in_an_allowed_version(name: str) -> None:
    locked = pins(name)
    for requirement in required(EXTRAS[name]):
        versions = [version_of(pinned) for pinned in locked.get(canonicalize_name(requirement.name), ())]
        assert versions, f"{name}.lock lacks {requirement}"
        assert all(version in requirement.specifier for version in versions), f"{name}.lock: {requirement}, {versions}"


@pytest.mark.slow
@pytest.mark.parametrize("name", EXTRAS)
def test_requirements_of_locked_packages_are_locked(name: str) -> None:
    """The requirements of locked packages are locked, too; checked for packages installed in the locked version."""
    locked, checked = pins(name), 0
    waiting = {(canonicalize_name(each.name), frozenset(each.extras)) for each in required(EXTRAS[name])}
    done: set[Any] = set()
    while waiting:
        package, extras = each = waiting.pop()
        done.add(each)
        try:
            installed = distribution(package)
        except PackageNotFoundError:
            continue
        if Version(installed.version) not in [version_of(pinned) for pinned in locked[package]]:
            continue
        checked += 1
        for text in installed.requires or ():
            needed = Requirement(text)
            if needed.marker and not any(needed.marker.evaluate({"extra": extra}) for extra in (extras or {""})):
                continue
            key = canonicalize_name(needed.name)
            assert key in locked, f"{name}.lock lacks {text}, which {package} needs"
            assert all(version_of(pinned) in needed.specifier for pinned in locked[key]), f"{name}.lock: {text}"
            waiting |= {(key, frozenset(needed.extras))} - done
    assert checked, "no locked package is installed here, so nothing was checked"


def test_both_locks_agree() -> None:
    runtime, test = pins("runtime"), pins("test")
    assert runtime.keys() <= test.keys()
    for package, lines in runtime.items():
        assert {version_of(each) for each in lines} == {version_of(each) for each in test[package]}, package


@pytest.mark.parametrize("python", ["3.15", "3.16"])
@pytest.mark.parametrize("name", EXTRAS)
def test_every_python_has_one_version_of_each_requirement(name: str, python: str) -> None:
    """On the supported systems."""
    locked = pins(name)
    for requirement in required(EXTRAS[name]):
        lines = locked[canonicalize_name(requirement.name)]
        installed = {"python_version": python, "python_full_version": f"{python}.0"}
        assert sum(each.marker is None or each.marker.evaluate(installed) for each in lines) == 1, (requirement, python)


def test_the_extra_for_tls_allows_no_version_that_twisted_rejects() -> None:
    """Twisted's own extra is not installed, so pip does not apply its minimums."""
    ours = {canonicalize_name(each.name): each for each in required(("tls",))}
    of_twisted = [Requirement(text) for text in distribution("twisted").requires or ()]
    shared = [
        each for each in of_twisted if str(each.marker) == 'extra == "tls"' and canonicalize_name(each.name) in ours
    ]
    assert shared
    for each in shared:
        assert version_of(ours[canonicalize_name(each.name)]) in each.specifier, each
