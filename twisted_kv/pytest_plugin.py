"""pytest fixtures that provide a store. pytest loads this module automatically, so it must avoid slow imports.

pytest reads every name in a plugin and evaluates the annotations of its fixtures, which would resolve a lazy import.
This module therefore uses the lazy imports in ``twisted_kv.testing``, and quotes them in annotations.
"""

import os
from collections.abc import Generator, Iterator
from contextlib import ExitStack, suppress
from fnmatch import fnmatch
from functools import cache, partial
from pathlib import Path
from typing import Final

import pytest

from twisted_kv import testing
from twisted_kv.settings.default_store import own_defaults, starters

_FIXTURES: Final = frozenset({"kv_store", "shared_kv_store"})
_IMPORTS: Final = pytest.StashKey[ExitStack]()
"""Is closed when the tests have been imported."""
_SPARE: Final = pytest.StashKey[ExitStack]()
"""Runs a spare store for the code around the fixtures, which would otherwise reach the real store."""
_NEEDS_SPARE: Final = pytest.StashKey[bool]()
"""Whether the current test uses a store."""
_GUARDED: Final = pytest.StashKey[set[str]]()
"""The names of the fixtures that a class, module or session shares with a test that uses a store."""


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Start the spare store for the first client that is created at import time, if the tests use these fixtures."""

    @cache
    def uses_fixtures() -> bool:
        return any(map(_names_a_fixture, _test_files(early_config)))

    def start() -> None:
        if uses_fixtures():
            _start_spare(early_config)

    starters.append(start)
    early_config.stash[_IMPORTS] = imports = ExitStack()
    imports.callback(starters.remove, start)
    early_config.add_cleanup(imports.close)


def pytest_collection_finish(session: pytest.Session) -> None:
    """End the imports. Tests without the fixtures may be meant to reach the real store."""
    session.config.stash.get(_IMPORTS, ExitStack()).close()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Note which fixtures a test that uses a store shares, even if that test runs last or is deselected."""
    if _FIXTURES.intersection(names := getattr(item, "fixturenames", ())):
        for parent in item.listchain():
            parent.stash.setdefault(_GUARDED, set()).update(names)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Run the spare store during all fixtures of a test that uses a store, even if they are set up earlier."""
    item.config.stash[_NEEDS_SPARE] = not _FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
    _switch_spare(item.config)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, object, object]:
    """Give a shared fixture the same kind of store for its setup and its teardown, whichever tests run then."""
    if request.scope == "function":
        return (yield)
    config = request.config
    is_guarded = config.stash.get(_NEEDS_SPARE, False) or request.fixturename in request.node.stash.get(_GUARDED, ())
    request.addfinalizer(partial(_switch_spare, config))  # finalizers run in reverse order
    _switch_spare(config, is_guarded)
    try:
        return (yield)
    finally:
        _switch_spare(config)
        request.addfinalizer(partial(_switch_spare, config, is_guarded))


def _switch_spare(config: pytest.Config, on: bool | None = None) -> None:
    """Start or stop the spare store. By default, it runs if the current test uses a store."""
    if config.stash.get(_NEEDS_SPARE, False) if on is None else on:
        _start_spare(config)
    elif _SPARE in config.stash:
        config.stash[_SPARE].close()


def _start_spare(config: pytest.Config) -> None:
    if _SPARE not in config.stash:
        config.add_cleanup(config.stash.setdefault(_SPARE, ExitStack()).close)
        config.add_cleanup(config.stash.get(_IMPORTS, ExitStack()).close)  # first, or a client would start it again
    if not own_defaults:
        config.stash[_SPARE].enter_context(testing.RealStore())


def _test_files(config: pytest.Config) -> Iterator[Path]:
    """Yield the requested test files, and the conftest.py files above them."""
    here, patterns = config.invocation_params.dir, [*config.getini("python_files"), "conftest.py"]
    given = [here / name.partition("::")[0] for name in config.known_args_namespace.file_or_dir]
    for start in [path for path in given if path.exists()] or [here]:
        yield from (start, *[parent / "conftest.py" for parent in start.parents])
        for folder, folders, names in os.walk(start):
            skipped = ["*"] if "pyvenv.cfg" in names else config.getini("norecursedirs")
            folders[:] = [name for name in folders if not any(fnmatch(name, each) for each in skipped)]
            yield from [Path(folder, name) for name in names if any(fnmatch(name, each) for each in patterns)]


def _names_a_fixture(file: Path) -> bool:
    with suppress(OSError):
        return b"kv_store" in file.read_bytes()
    return False


@pytest.fixture(scope="session")
def kv_store_options() -> dict[str, bool]:
    """The arguments of the RealStore in ``kv_store`` and ``shared_kv_store``. Override it to open more ports."""
    return {}


@pytest.fixture
def kv_store(kv_store_options: dict[str, bool]) -> Iterator["testing.RealStore"]:  # noqa: UP037
    """A new, empty twisted-kv store. Connect with ``Clerk(kv_store.endpoint)``, or just ``Clerk()``."""
    with testing.default_store(**kv_store_options) as store:
        yield store


@pytest.fixture(scope="session")
def shared_kv_store(kv_store_options: dict[str, bool]) -> Iterator["testing.RealStore"]:  # noqa: UP037
    """Like ``kv_store``, but all tests share one store."""
    with testing.default_store(**kv_store_options) as store:
        yield store
