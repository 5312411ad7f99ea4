"""The pytest fixtures with a store. pytest finds this module by itself, so it must import nothing that takes time."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from twisted_kv.real_store import RealStore


@pytest.fixture
def kv_store() -> Iterator[RealStore]:
    """A new, empty store of twisted-kv: ``Clerk(kv_store.endpoint)``, or ``Clerk()`` without controllers."""
    yield from _default_store()


@pytest.fixture(scope="session")
def shared_kv_store() -> Iterator[RealStore]:
    """As ``kv_store``, but one store for all tests."""
    yield from _default_store()


def _default_store() -> Iterator[RealStore]:
    """Run a store that all Clerks without controllers use, also those that exist already."""
    from twisted_kv.client_environment import redirect_clients
    from twisted_kv.constants import CONTROLLERS_VARIABLE
    from twisted_kv.real_store import RealStore

    with RealStore() as store:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(CONTROLLERS_VARIABLE, store.endpoint)
            redirect_clients()
            yield store
        redirect_clients()
