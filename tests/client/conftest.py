from collections.abc import Callable
from typing import Any

import pytest

from tests.support.settings import knobs_with
from twisted_kv.state_machine.keys import history
from twisted_kv.state_machine.slices import finish


@pytest.fixture
def limit_history(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Return a function that makes the knobs with which servers keep only this many bytes of a shard's changes."""
    add = history.History.add

    def add_and_reduce(self: history.History, revision: int, changed: tuple[history.ChangedKey, ...]) -> None:
        add(self, revision, changed)
        finish(self.reduce_to(0))

    def limit(size: int) -> Any:
        monkeypatch.setattr(history.History, "add", add_and_reduce)
        return knobs_with(history_bytes=size)

    return limit
