"""An administrator that updates the configuration after groups have changed their endpoints."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.errors import KVError

CHECK_SECONDS: Final = 2.0
"""Time between two comparisons of the configuration with the real endpoints."""
UNKNOWN_IDENTITY: Final = "a group of another cluster"
"""The identity in withdrawn claims. No group has it, so withdrawing it changes nothing."""


async def update_addresses(
    clerk: ControllerClerk, clock: IReactorTime, moved: Collection[int], endpoints: Callable[[int], tuple[str, ...]]
) -> None:
    """Readdress groups forever, whenever the configuration has other endpoints than they use.

    Every second attempt withdraws the claim of a group that does not exist, which must change nothing else.

    Args:
        moved: gids of groups that have ever changed their endpoints.
        endpoints: returns the current endpoints of a group.
    """
    disclaimed = ""
    while True:
        await deferLater(clock, CHECK_SECONDS)
        disclaimed = "" if disclaimed else UNKNOWN_IDENTITY
        try:
            groups = (await clerk.query(-1, timeout=5.0)).groups
            for gid in sorted(moved):
                if gid in groups and groups[gid] != endpoints(gid):
                    await clerk.readdress(gid, endpoints(gid), disclaimed=disclaimed, timeout=5.0)
        except KVError:
            continue  # the next round finds out whether the change was made
