"""Abandons a group that is permanently lost, after showing what that loses (``twisted-kv abandon``)."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from twisted_kv.client.controller_clerk import ControllerClerk, claim_of, query_group
from twisted_kv.errors import BadRequest, CommandRefused
from twisted_kv.interfaces import LeaderCall
from twisted_kv.operations.admin.group_changes import check_memory
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.operations.cluster_status.query import QUERY_SECONDS
from twisted_kv.operations.cluster_status.report import NO_MEMBER, ClusterReport, representative_member
from twisted_kv.state_machine.claims import LOST
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer, Leave


class ShardLosses(NamedTuple):
    """What would happen to the shards that a lost group has, or was about to receive, if it is abandoned.

    ``served``, ``frozen`` and ``unknown`` each map the gid of another group to a list of shards.

    Attributes:
        served: the shards that the other group still serves, so that nothing is lost.
        frozen: the shards for which the other group still has the data that it handed over to the lost group. Any later
            writes are lost.
        unknown: the shards that the other group may or may not have, because it does not respond or its status omits
            them.
        emptied: the shards that only the lost group had.
    """

    group: GroupEntry
    served: dict[int, list[int]]
    frozen: dict[int, list[int]]
    unknown: dict[int, list[int]]
    emptied: list[int]

    def lines(self) -> list[str]:
        """Return the consequences as human-readable lines."""
        gid = self.group.gid
        lines = [
            f"{_name(shards)}: still served by group {at}; nothing is lost, but a write in flight can fail with "
            "OutcomeUnknown"
            for at, shards in self.served.items()
        ]
        lines += [
            f"{_name(shards)}: the copy that group {at} has frozen will be served again. Any writes that group {gid} "
            "has acknowledged since then are LOST, including the locks that it has granted"
            for at, shards in self.frozen.items()
        ]
        lines += [
            f"{_name(shards)}: it is unknown whether group {at} has a copy. If it has none, ALL KEYS ARE LOST. "
            f"The keys stay unavailable until group {at} responds, or is abandoned too"
            for at, shards in self.unknown.items()
        ]
        if self.emptied:
            lines.append(
                f"{_name(self.emptied)}: only group {gid} has the data, so ALL KEYS ARE LOST. If any of its "
                "directories is left, use twisted-kv recover instead"
            )
        if self.frozen or self.unknown or self.emptied:
            lines.append(
                f"cross-group transactions that group {gid} took part in can be INCOMPLETE, even if they were "
                "acknowledged. None of them runs twice"
            )
        return [
            *lines,
            f"make sure that no server of group {gid} runs: it would stop only when it reaches the controllers",
        ]

    def to_plain(self) -> dict[str, Any]:
        """Return the consequences for JSON."""
        by_gid = {"served": self.served, "frozen": self.frozen, "unknown": self.unknown}
        shown = {name: {str(gid): shards for gid, shards in found.items()} for name, found in by_gid.items()}
        return {"gid": self.group.gid, **shown, "emptied": self.emptied}


async def find_loss(
    admin: ControllerClerk, network: Any, controllers: Sequence[str], gid: int, timeout: float
) -> ShardLosses:
    """Return what would be lost by abandoning a group.

    Raises:
        CommandRefused: there is no such group, it was abandoned already, or one of its servers responds.
    """
    newest = await admin.query(-1, timeout=timeout)
    group = await find_lost_member(admin, newest, gid, timeout)
    report = await StatusCollector(network, controllers).collect()
    loss = ShardLosses(group, {}, {}, {}, [])
    answers: dict[ShardOwner, ConfigurationAnswer] = {}

    async def source_of(shard: int, owner: ShardOwner) -> ShardOwner | None:
        """Return the group that had the shard before ``owner``, unless that group is known to have deleted it."""
        if owner not in answers:
            answers[owner] = await query_group(admin, owner.num, owner.gid, timeout)
        return None if shard in answers[owner].finished else answers[owner].configuration.sources[shard]

    for shard, owner in enumerate(newest.holders):
        silent = None  # a later holder that may have received the shard
        while owner is not None and (owner.gid, owner.joined) != (gid, group.joined):
            phase = _phase_at(report, shard, owner)
            silent = owner if phase is None else silent
            owner = await source_of(shard, owner) if phase in (None, "pulling") else None
        if owner is not None:
            _classify(loss, report, shard, await source_of(shard, owner), silent)
    return loss


async def overflow_warning(admin: ControllerClerk, call_leader: LeaderCall, gid: int, timeout: float) -> str:
    """Return a warning if the lost group's shards would not fit into the memory of their new groups, or else ""."""
    newest = await admin.query(timeout=timeout)
    try:
        await check_memory(call_leader, newest, Leave((gid,)))
    except BadRequest as error:
        return f"warning: a frozen shard moves even if it does not fit, and {error.text}"
    return ""


async def find_lost_member(admin: ControllerClerk, newest: Configuration, gid: int, timeout: float) -> GroupEntry:
    """Return the most recent group with this gid that has no responding server, or raise CommandRefused.

    There can be several groups to choose from, because the gid may have been reused for new servers.
    """
    running: dict[str, list[str]] = {}
    known = [member for member in newest.members + newest.former[::-1] if member.gid == gid]
    for member in known:
        identity = await claim_of(admin, member, timeout)
        servers = await admin.probe(member.endpoints, timeout=QUERY_SECONDS)
        if recovered := [at for at, each in servers.items() if each and identity in each.former_identities]:
            raise CommandRefused(
                f"group {gid} is not lost, since it was recovered at {', '.join(recovered)}. Complete that with "
                "twisted-kv readdress; nothing was changed"
            )
        own = [at for at, each in servers.items() if each and each.gid == gid and identity in ("", each.identity)]
        if own:
            running[identity] = own
        elif identity != LOST and identity not in running:
            return member
    if running:
        endpoints = ", ".join(next(iter(running.values())))
        raise CommandRefused(
            f"group {gid} is not lost, since servers respond at {endpoints}. Remove it with twisted-kv leave, or "
            "restore its majority with twisted-kv recover; nothing was changed"
        )
    reason = f"group {gid} was abandoned already" if known else f"there is no group {gid}"
    raise CommandRefused(f"{reason}; nothing was changed")


def _phase_at(report: ClusterReport, shard: int, owner: ShardOwner) -> str | None:
    """Return the phase of a shard's move in the group ``owner``.

    Return "" if that group serves the shard normally or has deleted it, and None if its state is unknown.
    """
    member = representative_member(report.groups.get(owner.gid, ()))
    for copy in member.pending:
        if (copy.shard, copy.num) == (shard, owner.num) and copy.phase != "owed":
            return copy.phase
    return "" if member is not NO_MEMBER and member.has_configuration(owner.num) else None


def _classify(
    loss: ShardLosses, report: ClusterReport, shard: int, source: ShardOwner | None, silent: ShardOwner | None
) -> None:
    phase = "" if source is None else _phase_at(report, shard, source)
    if source is None or phase == "":
        (loss.emptied if silent is None else loss.unknown.setdefault(silent.gid, [])).append(shard)
    else:
        kind = loss.unknown if phase is None else loss.frozen if phase == "leaving" else loss.served
        kind.setdefault(source.gid, []).append(shard)


def _name(shards: Sequence[int]) -> str:
    return f"{'shard' if len(shards) == 1 else 'shards'} {format_ranges([*shards])}"
