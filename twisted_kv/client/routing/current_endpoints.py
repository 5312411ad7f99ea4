"""A controller list that stays up to date even while its client is idle. Clients inside a server use it."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any


class CurrentEndpoints(Sequence[str]):
    """A sequence of endpoints that calls ``find`` on every access, so that it always has the current endpoints."""

    def __init__(self, find: Callable[[], Sequence[str]]) -> None:
        self._find = find

    def __len__(self) -> int:
        return len(self._find())

    def __iter__(self) -> Iterator[str]:
        return iter(self._find())

    def __getitem__(self, index: Any) -> Any:
        return self._find()[index]
