"""Builds the responses to ``status``, ``loads`` and ``activity`` for a controller or a group member.

A controller adds the newest configuration that it has applied, which may be outdated. ``twisted-kv status`` uses it to
find the groups even if the controllers have no quorum.
"""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from twisted_kv._version import __version__, is_compiled
from twisted_kv.common.status_fields import ServerFields
from twisted_kv.operations.cluster_status.report import ConfigurationStatus, MemberStatus
from twisted_kv.replica.member import Member
from twisted_kv.replica.stats import REQUEST_SECONDS
from twisted_kv.replica.status import LearnerStatus, OldestLock
from twisted_kv.state_machine.claims import LOST
from twisted_kv.state_machine.configuration import NO_GROUP, GroupEntry, plain_configuration
from twisted_kv.state_machine.controller_commands import QueryConfiguration
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.status import ArrivingShard, PendingShard

_ALWAYS_SENT: Final[dict[type, str]] = {
    MemberStatus: "node gid kind voter role term leader applied cluster users level sessions keys bytes shards "
    "migrations peers version compiled stall_ms stall_longest_ms",
    ConfigurationStatus: "num shards groups",
    ArrivingShard: "shard source bytes total_bytes",
    PendingShard: "shard num phase gid",
    OldestLock: "shard seconds home home_gid waits_for",
    LearnerStatus: "node endpoint answers behind",
}
"""The fields that scripts can rely on. Other fields are sent only if they do not have their defaults."""
_SENT_BY_KIND: Final = {
    "controller": "configurations former keepers waiting",
    "group": "copies arriving pending pending_untold expiring leases locks open_transactions history_bytes reads "
    "transactions lease_changes two_phase_commits aborts",
}
_SENT_WHILE_RUNNING: Final = "commit behind voters checkpoints checkpoint_rows checkpoint_ms fetched_bytes"
_SENT_WITH_MEMORY_LIMIT: Final = "memory_limit memory_capacity memory_need"


def to_wire(value: Any) -> Any:
    """Convert a status to the plain values that a server sends.

    >>> to_wire([LearnerStatus(node=4, spare=True)])
    [{'node': 4, 'endpoint': '', 'answers': False, 'behind': None, 'spare': True}]
    """
    if isinstance(value, list):
        return [*map(to_wire, value)]
    if not isinstance(value, ServerFields):
        return msgspec.to_builtins(value)
    names = _ALWAYS_SENT[type(value)].split()
    if isinstance(value, MemberStatus):
        names += _SENT_BY_KIND[value.kind].split()
        names += _SENT_WHILE_RUNNING.split() if value.commit is not None else []
        names += _SENT_WITH_MEMORY_LIMIT.split() if value.memory_limit else []
    encoded = dict(zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True))
    return {encoded[name]: to_wire(getattr(value, name)) for name in (*names, *value.set_fields())}


def server_status(member: Member, *parts: MemberStatus) -> MemberStatus:
    """Return a member's status, with the fields of its server. ``parts`` come from the server's other components."""
    own = MemberStatus(version=__version__, compiled=is_compiled(), peers=dict(member.peers))
    return MemberStatus.combined(member.status(), own, *parts)


def controller_status(member: Member, *parts: MemberStatus) -> MemberStatus:
    """Like ``server_status``, for a controller."""
    configuration = member.machine.query(QueryConfiguration(-1)).configuration
    left = {group.gid: list(group.endpoints) for group in configuration.former if group.gid not in configuration.groups}
    intact = {group.gid for group in configuration.former if group.gid in left and not _is_abandoned(member, group)}
    abandoned = sorted(left.keys() - intact)
    former = {group.gid: left.pop(group.gid) for group in configuration.named_former if group.gid in left}
    owners = zip(configuration.shards, configuration.holders, strict=True)
    keepers = sorted({holder.gid for gid, holder in owners if gid == NO_GROUP and holder is not None})
    config = ConfigurationStatus(**plain_configuration(configuration))
    own = MemberStatus(config=config, former=former, earlier=left, keepers=keepers, abandoned=abandoned)
    return server_status(member, own, *parts)


def _is_abandoned(member: Member, group: GroupEntry) -> bool:
    return bool(member.machine.query(QueryConfiguration(group.joined, group.gid)).claimed_by == LOST)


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
