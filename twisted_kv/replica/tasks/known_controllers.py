"""The controllers' endpoints, as known to a group."""

from collections.abc import Sequence
from typing import overload

from twisted_kv.state_machine.group.shard_group import GroupMachine


class KnownControllers(Sequence[str]):
    """A live list of the endpoints in the group's state machine, followed by the endpoints given to this server.

    The latter may be proxies, or belong to servers that were replaced.

    Args:
        machine: the group's state machine.
        given: the endpoints given to this server.
    """

    def __init__(self, machine: GroupMachine, given: Sequence[str]) -> None:
        self._machine = machine
        self._given = given

    @property
    def _present(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self._machine.controllers.endpoints, *self._given)))

    def __len__(self) -> int:
        return len(self._present)

    @overload
    def __getitem__(self, index: int) -> str: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[str, ...]: ...
    def __getitem__(self, index: int | slice) -> str | tuple[str, ...]:
        return self._present[index]
