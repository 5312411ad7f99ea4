"""The table of users for logins and calls at one server, as one of its members has applied it."""

from __future__ import annotations

from typing import Any

import msgspec

from twisted_kv.consensus.types import NOBODY
from twisted_kv.replica.member import Member
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.users import OutdatedUsers, Users


class UserTable:
    """Returns the newest table.

    A member that starts knows only the users in its last checkpoint, which can be old. Until it is up to date, a
    refusal is not final.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._newest = Users()
        self._outdated = OutdatedUsers()
        self._current_in_term = 0

    def __call__(self) -> Users:
        machine: Any = self._member.machine
        found: Users = machine.users
        # While a snapshot is installed, the machine is empty.
        if found.version > self._newest.version:
            self._newest, self._outdated = found, OutdatedUsers(*msgspec.structs.astuple(found))
        return self._newest if self._is_current() else self._outdated

    def _is_current(self) -> bool:
        replica, machine = self._member.replica, self._member.machine
        if replica is None or replica.standing.leader == NOBODY:
            return False
        term = replica.standing.term
        if term != self._current_in_term and not replica.is_replaced and replica.status().up_to_date:
            # A group gets the table when it joins.
            has_table = not isinstance(machine, GroupMachine) or machine.configuration.num > 0
            self._current_in_term = term if has_table else 0
        return term == self._current_in_term
