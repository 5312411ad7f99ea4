"""The users in a backup: their rights, and the hashes of their passwords. ``restore --users`` creates them again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.state_machine.users import User


class RestoredUsers(NamedTuple):
    """The names of the users of a backup that were written, and of those that the cluster had and keeps."""

    written: list[str]
    kept: list[str]


async def restore_users(admin: ControllerClerk, users: Sequence[User], replaces: bool, timeout: float) -> RestoredUsers:
    """Create the users that the cluster lacks. ``replaces``: also replace those of the same names."""
    present = {} if replaces else (await admin.users(timeout=timeout)).by_name
    done = RestoredUsers([], [])
    for user in users:
        if user.name not in present:
            await admin.set_user(**msgspec.structs.asdict(user), timeout=timeout)
        (done.kept if user.name in present else done.written).append(user.name)
    return done


async def differing_users(admin: ControllerClerk, users: Sequence[User], timeout: float) -> list[str]:
    """Return the names of the users that the cluster lacks, or has with other rights. It reveals no passwords."""
    present = (await admin.users(timeout=timeout)).by_name
    return [user.name for user in users if present.get(user.name) != msgspec.structs.replace(user, verifier=None)]
