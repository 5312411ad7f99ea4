"""Collects the status of all servers of a cluster, and the endpoints that do not answer."""

from collections.abc import Container, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace
from twisted.internet.task import deferLater

from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import Reason, reasons_in
from twisted_kv.operations.cluster_status.availability import (
    find_full_disks,
    find_gone_shards,
    find_lagging,
    find_missing_addresses,
    find_outages,
    find_unreached,
)
from twisted_kv.operations.cluster_status.hosts import find_hosts
from twisted_kv.operations.cluster_status.migration_progress import with_rates
from twisted_kv.operations.cluster_status.problems import Severity, worst_severity
from twisted_kv.operations.cluster_status.query import (
    RETRY_SECONDS,
    IPlainNetwork,
    Statuses,
    controllers_in,
    find_foreign_controllers,
    query_controllers,
    query_statuses,
    unqueried_controllers,
    unqueried_members,
    without_former_controllers,
)
from twisted_kv.operations.cluster_status.read_check import ReadKey, find_failed_reads
from twisted_kv.operations.cluster_status.redundancy import find_survived
from twisted_kv.operations.cluster_status.removed_groups import FREE, NEEDED, removed_group_states
from twisted_kv.operations.cluster_status.report import (
    NO_MEMBER,
    AffectedServer,
    ClusterReport,
    ConfigurationStatus,
    Groups,
    Members,
    MemberStatus,
    MisplacedServer,
    knows_leader,
    leader_of,
    with_controllers,
)
from twisted_kv.operations.cluster_status.scheduled_backups import find_backups
from twisted_kv.operations.cluster_status.stalled_moves import find_stalled_moves
from twisted_kv.replica.status import GroupName, LearnerStatus
from twisted_kv.state_machine.configuration import NO_GROUP, is_other_cluster

RATE_SECONDS: Final = 1.0

_ABOUT_OTHERS: Final = (
    "abandoned",
    "backups",
    "config",
    "earlier",
    "former",
    "keepers",
    "peers",
    "placement",
    "waiting",
)
"""The status fields that describe other servers, which are omitted from the report."""


async def cluster_status(
    network: IPlainNetwork, clock: Any, controllers: Sequence[str], timeout: float, read: ReadKey | None = None
) -> ClusterReport:
    """Return the report of a cluster. While shards are moving, this takes a second longer, to measure rates.

    Args:
        timeout: seconds during which the controllers are asked again if none of them answers.
        read: reads a key, as in StatusCollector.
    """
    deadline = clock.seconds() + timeout
    collector = StatusCollector(network, controllers, read)
    report = await collector.collect()
    while not report.controller and clock.seconds() < deadline:
        await deferLater(clock, RETRY_SECONDS)
        report = await collector.collect()
    return await _with_rates(network, clock, report)


class StatusCollector:
    """Collects reports of a cluster, without needing a majority.

    It uses the newest configuration that a responding controller has applied, which may be outdated, or the previous
    one if no controller responds. A group that has left is reported while it responds, while another group needs its
    data, or while it may be needed.

    Args:
        read: reads a key. If given, every shard is read unless the status of the servers already shows an outage.

    Attributes:
        controllers: the first servers to query; they can be changed.
    """

    def __init__(self, network: IPlainNetwork, controllers: Sequence[str], read: ReadKey | None = None) -> None:
        self._network = network
        self._read = read
        self.controllers = controllers
        self._config = ConfigurationStatus()
        self._newest_controller = NO_MEMBER

    async def collect(self) -> ClusterReport:
        """Ask every server once, and return the report.

        Raises:
            CommandRefused: one of the given controllers is not a controller.
        """
        answers = await query_controllers(self._network, self.controllers)
        answers |= await query_statuses(self._network, unqueried_controllers(answers), "controller")
        given = [endpoint for endpoint in self.controllers if endpoint in answers]  # without hosts that answered
        answers = without_former_controllers(answers)
        others = [endpoint for endpoint in given if endpoint not in answers]
        foreign = find_foreign_controllers(answers)
        answers = {endpoint: answer for endpoint, answer in answers.items() if endpoint not in foreign}
        controllers = controllers_in(answers)
        members = list(controllers.values())
        self._update_configuration(members)
        is_confirmed = not members or knows_leader(members)
        cluster = next((member.cluster for member in members if member.cluster), "")

        config, newest = self._config, self._newest_controller
        listed = config.groups
        groups = newest.earlier | newest.former | listed
        servers = dict.fromkeys(endpoint for endpoints in groups.values() for endpoint in endpoints)
        statuses = await query_statuses(self._network, list(servers), "group")
        if len(controllers) == len(statuses) == 1:
            statuses = await self._through_forwarded_port(next(iter(controllers)), statuses, cluster)
        answering = {gid: _members_at(statuses, endpoints) for gid, endpoints in groups.items()}
        by_group = {gid: [each for each in found if _is_of(each, gid, cluster)] for gid, found in answering.items()}
        incomplete = {gid: by_group[gid] for gid in listed if len(answering[gid]) < len(listed[gid])}
        moved = await self._find_moved(incomplete, statuses, cluster)
        by_group = {gid: by_group[gid] + moved.get(gid, []) for gid in by_group}
        ahead = await self._find_ahead(by_group) if members and is_confirmed else {}

        left = removed_group_states(config.num or 0, listed, newest.former, newest.keepers, by_group, newest.abandoned)
        shown = {gid: by_group.get(gid, []) for gid in sorted({*listed, *left})}
        # A group that has left is needed until its shards have moved.
        needed = with_controllers(members, {gid: shown[gid] for gid in shown if left.get(gid) != FREE})
        addresses = {gid: len(listed[gid]) for gid in listed}
        awaited = {gid: len(groups[gid]) for gid in left if left[gid] == NEEDED and gid in groups}
        outages = find_outages(_count_controllers(members) or len(answers), members, addresses | awaited, by_group)
        unserved = {outage.group for outage in outages}
        cancellable = {*leader_of(members).open_moves}
        open_moves = {shard: gid for shard, gid in enumerate(config.shards) if shard in cancellable}
        learners = _find_learners(with_controllers(members, by_group))
        expected = {endpoint for gid in shown for endpoint in groups.get(gid, ())} - answers.keys()
        unreachable = [at for at in answers if at not in controllers]
        unreachable += [at for at in statuses if at in expected and not isinstance(statuses[at], MemberStatus)]
        errors = {at: str(error) for at, error in (answers | statuses).items() if isinstance(error, Exception)}
        report = ClusterReport(
            controller=_with_own_fields(sorted(members, key=lambda member: member.node)),
            groups={gid: _with_own_fields(shown[gid]) for gid in shown},
            config=config,
            unconfirmed=not is_confirmed,
            foreign=foreign,
            left=left,
            strangers=_find_misplaced({gid: answering.get(gid, ()) for gid in shown}, unserved, cluster),
            unserved=outages,
            missing_addresses=find_missing_addresses(addresses, by_group),
            without_room=find_full_disks(members, by_group),
            ownerless=config.shards.count(NO_GROUP) if is_confirmed else 0,
            gone=find_gone_shards(by_group),
            stalled_moves=find_stalled_moves(by_group, unserved, open_moves, config, newest.abandoned),
            not_joined=_find_not_joined(members, groups) if is_confirmed else {},
            ahead=ahead,
            joining=[learner for learner in learners if not learner.spare],
            spares=[learner for learner in learners if learner.spare],
            other_controllers=others if 2 * len(others) >= len(self.controllers) else [],
            moved=[AffectedServer(gid, each.node, each.endpoint) for gid in moved for each in moved[gid]],
            alone=[name for name in needed if leader_of(needed[name]).alone],
            cut_off=[gid for gid in shown if is_confirmed and leader_of(shown[gid]).cut_off],
            certificates={
                at: text for at, text in errors.items() if at in unreachable and Reason.CERTIFICATE in reasons_in(text)
            },
            unreached=find_unreached({name: needed[name] for name in needed if name not in unserved}),
            lagging=find_lagging(needed),
            survives=find_survived(needed, unserved),
            placement=leader_of(members).placement,
            backups=find_backups(members),
            unreachable=unreachable,
        )
        report.hosts, report.survives_hosts = find_hosts(report, groups)
        if self._read is not None and members and worst_severity(report) < Severity.OUTAGE:
            report.failed_reads = await find_failed_reads(self._read, len(config.shards))
        return report

    async def _through_forwarded_port(self, controller: str, statuses: Statuses, cluster: str) -> Statuses:
        """Return the statuses of a cluster's only group.

        If its advertised address does not respond as this cluster, try the controller's address: the server may be a
        kv-node behind a forwarded port.
        """
        ((advertised, status),) = statuses.items()
        if advertised == controller or (isinstance(status, MemberStatus) and status.cluster == cluster):
            return statuses
        found = (await query_statuses(self._network, [controller], "group"))[controller]
        if isinstance(found, MemberStatus) and found.kind == "group":
            return {advertised: msgspec.structs.replace(found, endpoint=advertised)}
        return statuses

    async def _find_moved(self, groups: Groups, asked: Container[str], cluster: str) -> dict[int, list[MemberStatus]]:
        """Query the peer addresses that have not been asked yet, and return the voters found there, by gid."""
        endpoints = {gid: unqueried_members(members, asked) for gid, members in groups.items()}
        servers = dict.fromkeys(at for gid in groups for at in endpoints[gid])
        statuses = await query_statuses(self._network, list(servers), "group")
        return {
            gid: [
                member.updated(moved=True)
                for member in _members_at(statuses, endpoints[gid])
                if member.voter and _is_of(member, gid, cluster)
            ]
            for gid in groups
        }

    async def _find_ahead(self, groups: Groups) -> dict[int, int]:
        """Return the configuration number of each group that is ahead of the controllers or contradicts them."""
        known = {gid: max([member.configuration or 0 for member in groups[gid]], default=0) for gid in groups}
        contradicted = {gid for gid in groups if any(member.contradicted for member in groups[gid])}
        if max(known.values(), default=0) <= (self._config.num or 0):
            return {gid: known[gid] for gid in contradicted}
        # It may have been created since the controllers were asked.
        found = controllers_in(await query_controllers(self._network, self.controllers)).values()
        newest = max([member.config.num or 0 for member in found if member.config], default=max(known.values()))
        return {gid: num for gid, num in known.items() if num > newest or gid in contradicted}

    def _update_configuration(self, controllers: Members) -> None:
        for member in controllers:
            if member.config and (self._config.num is None or (member.config.num or 0) > self._config.num):
                self._config, self._newest_controller = member.config, member


def _members_at(statuses: Statuses, endpoints: Sequence[str]) -> list[MemberStatus]:
    return [status for at in endpoints if isinstance(status := statuses[at], MemberStatus)]


def _with_own_fields(members: Members) -> list[MemberStatus]:
    return [
        replace(member, raw={name: value for name, value in member.raw.items() if name not in _ABOUT_OTHERS})
        for member in members
    ]


def _is_of(member: MemberStatus, gid: int, cluster: str) -> bool:
    return member.gid in (gid, None) and not is_other_cluster(cluster, member.cluster)


def _count_controllers(members: Members) -> int:
    """Return the number of voting controllers according to the ones that responded, or 0 if none did."""
    learners = {learner.node for member in members for learner in member.learners}
    return len({node for member in members for node in member.peers} - learners)


def _find_misplaced(listed: Groups, unserved: Container[GroupName], cluster: str) -> list[MisplacedServer]:
    """Return the servers that do not belong to the group that lists them.

    They have another gid or cluster, or belong to another group with the same gid. The last case is omitted if it is
    already reported as an outage.

    >>> wrong = MemberStatus(endpoint="b", gid=7, other_group_joined=True)
    >>> _find_misplaced({7: [MemberStatus(endpoint="a", gid=7), wrong]}, unserved=[8], cluster="")
    [MisplacedServer(endpoint='b', listed=7, gid=7)]
    """
    return [
        MisplacedServer(member.endpoint, gid, gid if member.gid is None else member.gid)
        for gid, members in listed.items()
        for member in members
        if not _is_of(member, gid, cluster) or (member.other_group_joined and gid not in unserved)
    ]


def _find_learners(groups: Mapping[GroupName, Members]) -> list[LearnerStatus]:
    """Return the learners as their leaders report them, each with its group."""
    return [
        from_plain(LearnerStatus, {"group": name, **learner.raw})
        for name, members in groups.items()
        for learner in leader_of(members).learners
    ]


def _find_not_joined(controllers: Members, known: Container[int]) -> dict[int, list[str]]:
    """Return the endpoints of the servers whose group is not in ``known``, by gid, as the controllers report them."""
    reported: dict[int, dict[str, None]] = {}
    for member in controllers:
        for gid, endpoints in member.waiting.items():
            reported.setdefault(gid, {}).update(dict.fromkeys(endpoints))
    return {gid: list(endpoints) for gid, endpoints in sorted(reported.items()) if gid not in known}


async def _with_rates(network: IPlainNetwork, clock: Any, report: ClusterReport) -> ClusterReport:
    """Ask the servers that receive shards a second time, and return the report with the transfer rates."""
    receiving = [member.endpoint for members in report.groups.values() for member in members if member.arriving]
    if not receiving:
        return report
    started = clock.seconds()
    await deferLater(clock, RATE_SECONDS)
    statuses = await query_statuses(network, list(dict.fromkeys(receiving)), "group")

    def updated(first: MemberStatus) -> MemberStatus:
        second = statuses.get(first.endpoint)
        if not isinstance(second, MemberStatus):
            return first
        return with_rates(first, from_plain(MemberStatus, first.raw | second.raw), clock.seconds() - started)

    return replace(report, groups={gid: [*map(updated, members)] for gid, members in report.groups.items()})
