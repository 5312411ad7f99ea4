"""pytest fixtures that provide a store. pytest loads this module automatically, so it must avoid slow imports."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from fnmatch import fnmatch
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

from twisted_kv.settings.default_store import stand_ins

if TYPE_CHECKING:
    from twisted_kv.real_store import RealStore

_DURING_IMPORTS: Final = pytest.StashKey[ExitStack]()


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Provide a separate store for clients that are created at import time, if the tests use these fixtures.

    No fixture runs that early, so these clients would otherwise reach the real store. Other tests may be meant to reach
    it, and may read its address at import time, so the environment is not changed.
    """

    @cache
    def start_store() -> str | None:
        if not any(map(_names_a_fixture, _test_files(early_config))):
            return None
        from twisted_kv.adapters.deferred import redirect_clients
        from twisted_kv.real_store import RealStore

        store = stack.enter_context(RealStore())
        stack.callback(redirect_clients)
        return store.endpoint

    stack = early_config.stash[_DURING_IMPORTS] = ExitStack()
    early_config.add_cleanup(partial(_end_imports, early_config))
    stand_ins.append(start_store)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Stop the store that was provided during imports, if any."""
    _end_imports(session.config)


def _end_imports(config: pytest.Config) -> None:
    stand_ins.clear()
    config.stash.get(_DURING_IMPORTS, ExitStack()).close()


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
def kv_store(kv_store_options: dict[str, bool]) -> Iterator[RealStore]:
    """A new, empty twisted-kv store. Connect with ``Clerk(kv_store.endpoint)``, or just ``Clerk()``."""
    from twisted_kv.real_store import default_store

    with default_store(**kv_store_options) as store:
        yield store


@pytest.fixture(scope="session")
def shared_kv_store(kv_store_options: dict[str, bool]) -> Iterator[RealStore]:
    """Like ``kv_store``, but all tests share one store."""
    from twisted_kv.real_store import default_store

    with default_store(**kv_store_options) as store:
        yield store
