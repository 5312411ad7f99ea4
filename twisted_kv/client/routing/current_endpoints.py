"""The controller list for a client inside a server, which learns of new controllers even while the client is idle."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any


class CurrentEndpoints(Sequence[str]):
    """A live view of the sequence that a function returns. A client that is given one follows its changes."""

    def __init__(self, find: Callable[[], Sequence[str]]) -> None:
        self._find = find

    def __len__(self) -> int:
        return len(self._find())

    def __iter__(self) -> Iterator[str]:
        return iter(self._find())

    def __getitem__(self, index: Any) -> Any:
        return self._find()[index]
