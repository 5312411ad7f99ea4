"""Builds the response to ``status`` for a controller or a group member, as plain values.

A controller adds the newest configuration that it has applied, which may be outdated. ``twisted-kv status`` uses it to
find the groups even if the controllers have no quorum. Clients read these values as a ``MemberStatus``
(cluster_status/report), which must have every field that is sent.
"""

from collections.abc import Callable
from typing import Any, Final

from twisted_kv._version import __version__, is_compiled
from twisted_kv.replica.member import Member
from twisted_kv.replica.stats import REQUEST_SECONDS
from twisted_kv.state_machine.claims import LOST
from twisted_kv.state_machine.configuration import NO_GROUP, GroupEntry, plain_configuration
from twisted_kv.state_machine.controller_commands import QueryConfiguration
from twisted_kv.state_machine.group.shard_group import GroupMachine

_BUILD: Final = {"version": __version__, "compiled": is_compiled()}


def controller_status(member: Member) -> dict[str, Any]:
    """Return a controller's status, which is the member's status with these additional fields:

    - ``config``: num, shards, groups;
    - ``former``: the endpoints of groups that have left and may still hold data, by gid;
    - ``earlier``: the same for groups that no shard refers to any more, if any; others may still copy from them;
    - ``keepers``: gids of groups that have the data of shards without an owner;
    - ``abandoned``: gids of the groups in ``former`` and ``earlier`` that were abandoned, if any;
    - ``peers``: the endpoint at which this controller connects to each node;
    - ``version``: the twisted-kv version; ``compiled``: whether it runs compiled modules.
    """
    configuration = member.machine.query(QueryConfiguration(-1)).configuration
    left = {group.gid: list(group.endpoints) for group in configuration.former if group.gid not in configuration.groups}
    intact = {group.gid for group in configuration.former if group.gid in left and not _is_abandoned(member, group)}
    abandoned = sorted(left.keys() - intact)
    former = {group.gid: left.pop(group.gid) for group in configuration.named_former if group.gid in left}
    owners = zip(configuration.shards, configuration.holders, strict=True)
    keepers = sorted({holder.gid for gid, holder in owners if gid == NO_GROUP and holder is not None})
    fields = {"config": plain_configuration(configuration), "former": former, "keepers": keepers}
    fields |= {"peers": dict(member.peers)} | ({"earlier": left} if left else {})
    fields |= {"abandoned": abandoned} if abandoned else {}
    return member.status() | fields | _BUILD


def _is_abandoned(member: Member, group: GroupEntry) -> bool:
    return bool(member.machine.query(QueryConfiguration(group.joined, group.gid)).claimed_by == LOST)


def group_status(member: Member) -> dict[str, Any]:
    """Return a group member's status.

    It adds the ``writes`` and ``reads`` since startup, and ``peers``, ``version`` and ``compiled`` as for a controller.
    """
    return {**member.status(), **group_machine(member).operations, "peers": dict(member.peers), **_BUILD}


def group_machine(member: Member) -> GroupMachine:
    """Return the state machine of a member of a group."""
    assert isinstance(member.machine, GroupMachine), "a member of a group"
    return member.machine


def group_loads(member: Member, unix_time: Callable[[], float]) -> dict[str, Any]:
    """Return a member's load figures. They name no users or keys, because consoles show them without a login.

    ``loads``: shard, keys, bytes, writes and reads of each held copy, in one flat list; ``slow``: the recent slow
    calls (replica/slow_requests); ``requests``: the latency histograms and the error counters.
    """
    assert member.meter is not None, "a member of a group"
    slow, stats = member.meter.slow_calls(unix_time()), member.stats
    latencies = {kind: [*histogram.counts] for kind, histogram in stats.latencies.items()}
    return {
        "loads": [figure for load in group_machine(member).loads() for figure in load],
        "slow": [{name: value for name, value in call.items() if name not in ("user", "key")} for call in slow],
        "requests": {"bounds": [*REQUEST_SECONDS], "latencies": latencies, "errors": dict(stats.errors)},
    }


def group_activity(member: Member, unix_time: Callable[[], float]) -> dict[str, Any]:
    """Return a member's busiest ``users``, ``hot_keys`` and ``slow`` calls.

    The result names users and keys, so the caller must be allowed to read every key.
    """
    assert member.meter is not None, "a member of a group"
    return {**member.meter.busiest(), "slow": member.meter.slow_calls(unix_time())}
