from collections.abc import Callable

import pytest

from twisted_kv.state_machine.keys import history
from twisted_kv.state_machine.slices import finish


@pytest.fixture
def limit_history(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Return a function that lets all servers keep only so many bytes of the changes of a shard."""
    add = history.History.add

    def add_and_reduce(self: history.History, revision: int, changed: tuple[history.ChangedKey, ...]) -> None:
        add(self, revision, changed)
        finish(self.reduce_to(0))

    def limit(size: int) -> None:
        monkeypatch.setattr(history, "HISTORY_BYTES_MAX", size)
        monkeypatch.setattr(history.History, "add", add_and_reduce)

    return limit
