"""Asks the controllers whether a group may hand over a shard (state_machine/controller/moves)."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from twisted_kv.errors import KVError
from twisted_kv.replica.member_parts import AskControllers
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.configuration import newest_member
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, Claim, CommitMove
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.transport.protocol import CTL_CLAIM

COMMIT_SECONDS: Final = 1.0
"""Shorter than the timeout of the destination's request, which is waiting for the commit."""

Commit = Callable[[CommitMove, str], Awaitable[bool]]
"""``commit_move`` with one group's arguments already bound."""


async def commit_move(
    gid: int, machine: GroupMachine, ask_controllers: AskControllers, move: CommitMove, identity: str
) -> bool:
    """Commit a move, so that it can no longer be canceled. Return False if it was canceled or there is no response.

    Args:
        identity: this group's identity.
    """
    member = newest_member(machine.configuration, gid)
    if member is not None:
        claim = Claim(gid, member.joined, identity, machine.cluster, move=move)
        with suppress(KVError):
            return isinstance(await ask_controllers(CTL_CLAIM, CONTROLLER_COMMANDS.encode(claim), COMMIT_SECONDS), Done)
    return False
