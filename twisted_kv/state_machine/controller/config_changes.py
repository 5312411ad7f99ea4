"""Computes the configuration that results from an administrator's change, or the reason to reject it.

Used by the controllers, and by clients that show the effect of a change in advance. A change is applied as a whole or
not at all. The texts of refusals are stored in the audit log, which is replicated state: controllers of different
versions must write the same text.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.configuration import (
    SHARED_ADDRESS_ADVICE,
    Configuration,
    GroupEntry,
    next_configuration,
    with_endpoints,
)
from twisted_kv.state_machine.controller.rebalance import rebalance
from twisted_kv.state_machine.controller_commands import (
    ConfigurationChange,
    Exchange,
    Join,
    Leave,
    Move,
    Readdress,
)

RECENT_CONFIGURATIONS: Final = 100
NOT_LOST_ADVICE: Final = (
    "If they are of an earlier recovery, take a backup, stop them, and repeat this. If this recovery was not needed, "
    "stop its server, move its directory away, and start it again"
)


def apply_change(
    newest: Configuration, change: ConfigurationChange, shared_address_advice: str = SHARED_ADDRESS_ADVICE
) -> Configuration | ErrorOutcome:
    """Return the configuration that follows ``newest``, or ``newest`` itself if nothing has to change.

    ``shared_address_advice`` differs only for old commands (state_machine/replay/old_commands); if it is empty,
    addresses that other groups use are accepted.
    """
    if shared_address_advice and (refused := _check_unique(newest, change, shared_address_advice)):
        return refused
    match change:
        case Join(groups=groups):
            return _join(newest, sorted(groups))
        case Leave(gids=gids):
            return _leave(newest, gids)
        case Move(shard=shard, gid=gid):
            return _move(newest, shard, gid)
        case Exchange():
            return _exchange(newest, change)
        case Readdress(gid=gid, endpoints=endpoints):
            return readdress(newest, gid, endpoints)


def _join(newest: Configuration, asked: Sequence[tuple[int, tuple[str, ...]]]) -> Configuration | ErrorOutcome:
    members = {member.gid: member for member in newest.members}
    if len(dict(asked)) < len(asked):
        return ErrorOutcome("BadRequest", "a group stands twice in one join")
    for gid, endpoints in asked:
        refused = _check_endpoints(gid, endpoints)
        if refused:
            return refused
        if gid < 1:
            return ErrorOutcome("BadRequest", f"{gid} cannot be a group: gids begin at 1")
        if gid in members and members[gid].endpoints != endpoints:
            return ErrorOutcome("GroupExists", f"group {gid} is there with other servers; see readdress")
    joined = [GroupEntry(gid, newest.num + 1, endpoints) for gid, endpoints in asked if gid not in members]
    return _with_groups(newest, [*members.values(), *joined]) if joined else newest


def _check_unique(newest: Configuration, change: ConfigurationChange, advice: str) -> ErrorOutcome | None:
    """Reject an address that is listed for another group, because a server belongs to only one group."""
    asked = change.groups if isinstance(change, Join) else ()
    if isinstance(change, Readdress):
        asked = ((change.gid, change.endpoints),)
    listed = [*[(member.gid, member.endpoints) for member in newest.members], *asked]
    for gid, endpoints in asked:
        for other, others in listed:
            if other != gid and not {*endpoints}.isdisjoint(others):
                shared = next(endpoint for endpoint in endpoints if endpoint in others)
                return ErrorOutcome("BadRequest", f"{shared} is listed for group {other}: {advice}")
    return None


def _leave(newest: Configuration, gids: Sequence[int]) -> Configuration:
    staying = [member for member in newest.members if member.gid not in gids]
    return _with_groups(newest, staying) if len(staying) < len(newest.members) else newest


def _move(newest: Configuration, shard: int, gid: int) -> Configuration | ErrorOutcome:
    if not 0 <= shard < len(newest.shards):
        return ErrorOutcome("NoSuchShard", f"shard {shard} is not one of 0 … {len(newest.shards) - 1}")
    if newest.member(gid) is None:
        return ErrorOutcome("NoSuchGroup", f"group {gid} is not in configuration {newest.num}")
    if newest.shards[shard] == gid:
        return newest
    return next_configuration(newest, newest.members, (*newest.shards[:shard], gid, *newest.shards[shard + 1 :]))


def _exchange(newest: Configuration, change: Exchange) -> Configuration | ErrorOutcome:
    first, second, shards = change.first, change.second, [*newest.shards]
    if change.num != newest.num:
        return ErrorOutcome("BadRequest", f"configuration {newest.num} was created meanwhile: choose the shards again")
    if not (0 <= first < len(shards) and 0 <= second < len(shards)):
        return ErrorOutcome("NoSuchShard", f"shards {first} and {second} are not both among 0 … {len(shards) - 1}")
    shards[first], shards[second] = shards[second], shards[first]
    return newest if shards[first] == shards[second] else next_configuration(newest, newest.members, shards)


def placing_nums(newest: Configuration) -> set[int]:
    """Return the numbers of the configurations that may have determined a shard's current location.

    These are the configurations in ``holders``, and the last RECENT_CONFIGURATIONS. The recent ones are included
    because a configuration that cancels a move leaves no trace in ``holders``.
    """
    recent = range(max(1, newest.num - RECENT_CONFIGURATIONS + 1), newest.num + 1)
    return {holder.num for holder in newest.holders if holder is not None}.union(recent)


def moved_shards(newest: Configuration, history: Mapping[int, Configuration] | Sequence[Configuration]) -> set[int]:
    """Return the shards whose current location was chosen by a Move command.

    A Move is recognized as the only kind of change that reassigns exactly one shard without changing the groups.

    Args:
        history: the configurations by number. It must include each of ``placing_nums`` and its predecessor.
    """
    moved: set[int] = set()
    for num in placing_nums(newest):
        before, after = history[num - 1], history[num]
        changed = [shard for shard, gid in enumerate(after.shards) if gid != before.shards[shard]]
        if (
            len(changed) == 1
            and before.members == after.members
            and newest.holders[changed[0]] == after.holders[changed[0]]
        ):
            moved.add(changed[0])
    return moved


def readdress(
    newest: Configuration,
    gid: int,
    endpoints: tuple[str, ...],
    is_claimed: Callable[[GroupEntry], bool] = lambda member: True,
) -> Configuration | ErrorOutcome:
    """Return the next configuration, in which a group has other endpoints.

    The group may have left, because others may still need to fetch its data.

    Args:
        is_claimed: returns whether a configuration entry with this gid refers to the intended group, because the gid
            may have been reused.
    """
    known = [member for member in newest.members + newest.former[::-1] if member.gid == gid]
    if not known:
        return ErrorOutcome("NoSuchGroup", f"group {gid} is not in configuration {newest.num}")
    refused = _check_endpoints(gid, endpoints)
    if refused:
        return refused
    moved = next((member for member in known if is_claimed(member)), None)
    return newest if moved is None or moved.endpoints == endpoints else with_endpoints(newest, moved, endpoints)


def _with_groups(newest: Configuration, members: Iterable[GroupEntry]) -> Configuration:
    """Return the next configuration with these groups, rebalanced."""
    listed = sorted(members, key=lambda member: member.gid)
    owners = rebalance(newest.shards, [member.gid for member in listed])
    return next_configuration(newest, listed, owners)


def _check_endpoints(gid: int, endpoints: tuple[str, ...]) -> ErrorOutcome | None:
    if not endpoints:
        return ErrorOutcome("BadRequest", f"group {gid} has no servers")
    if not all(endpoints):
        return ErrorOutcome("BadRequest", f"group {gid} has an empty endpoint")
    return None


def lost_configurations_text(gid: int, num: int) -> str:
    """Return the message for a group with a configuration that the controllers do not know.

    >>> lost_configurations_text(7, 5)
    'group 7 has configuration 5, which the controllers have lost: recover these from newer directories'
    """
    return f"group {gid} has configuration {num}, which the controllers have lost: recover these from newer directories"
