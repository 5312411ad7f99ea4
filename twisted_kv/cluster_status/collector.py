"""Collects the status of all servers of a cluster, and the endpoints that do not answer."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any, Final

from twisted.internet.task import deferLater

from twisted_kv.cluster_status.availability import (
    count_unowned_shards,
    find_full_disks,
    find_gone_shards,
    find_missing_addresses,
    find_outages,
    find_unreached,
)
from twisted_kv.cluster_status.fields import Groups, Members, gid_of, knows_leader, leader_of, node_of
from twisted_kv.cluster_status.migration_progress import with_rates
from twisted_kv.cluster_status.query import (
    RETRY_SECONDS,
    IPlainNetwork,
    find_foreign_controllers,
    is_controller_status,
    is_status,
    member_status,
    query_all,
    query_controllers,
    unqueried_controllers,
    unqueried_members,
    without_former_controllers,
)
from twisted_kv.cluster_status.redundancy import find_survived
from twisted_kv.cluster_status.removed_groups import FREE, NEEDED, removed_group_states
from twisted_kv.state_machine.configuration import is_other_cluster

RATE_SECONDS: Final = 1.0

_ABOUT_OTHERS: Final = ("config", "earlier", "former", "keepers", "peers", "waiting")
"""Fields of a status about other servers; not part of the report."""


async def cluster_status(
    network: IPlainNetwork, clock: Any, controllers: Sequence[str], timeout: float
) -> dict[str, Any]:
    """Return the report that ``twisted-kv status --json`` prints, with "controller", "groups", "config" and
    "unreachable".

    These fields are present only if they are not empty:

    - "unconfirmed": the controllers have no leader, so there may be a later configuration than "config"
    - "other_controllers": given endpoints that are silent and not of this cluster's controllers, if at least half are
    - "foreign": endpoint → cluster of controllers that belong to another cluster
    - "left": gid → state of a group that left (removed_groups)
    - "strangers": servers of another group than the one that lists them, each with endpoint, listed and gid (NO_GROUP:
      a controller)
    - "unserved", "without_room", "ownerless": groups that cannot serve, full disks, shards without a group
      (availability)
    - "missing_addresses": gid → number of servers of groups that have fewer addresses in the configuration
    - "moved": voters that answer at an address which the configuration lacks, while one that it has is silent
    - "gone": gid → shards that it should receive, and their old owners no longer have
    - "not_joined": gid → endpoints of running servers whose group is in no configuration
    - "ahead": gid → number of the configuration that the group has and no controller knows
    - "joining", "spares": learners, as their leaders report them
    - "alone": gids of the groups of two that live on one server
    - "cut_off": gids of the groups whose leaders reach no controller, although these have a leader
    - "certificates": endpoint → reason, for unreachable servers with which TLS fails for a certificate
    - "unreached": servers that hear nothing of the leader of their group
    - "survives": how many more failures each group survives (redundancy)

    While shards are moving, this takes a second longer, to measure rates.

    Args:
        timeout: seconds during which the controllers are asked again if none of them answers.
    """
    deadline = clock.seconds() + timeout
    collector = StatusCollector(network, controllers)
    report = await collector.collect()
    while not report["controller"] and clock.seconds() < deadline:
        await deferLater(clock, RETRY_SECONDS)
        report = await collector.collect()
    await _add_rates(network, clock, report)
    return report


class StatusCollector:
    """Collects reports of a cluster, without a majority.

    The configuration is the newest one that an answering controller has applied, which may be outdated. If no
    controller answers, the previous configuration is used. A group that left is reported while another group needs its
    data or it answers, or if it does not answer and may be needed.

    Attributes:
        controllers: the first servers to query; they can be changed.
    """

    def __init__(self, network: IPlainNetwork, controllers: Sequence[str]) -> None:
        self._network = network
        self.controllers = controllers
        self._config: Mapping[str, Any] = {}
        self._former: Mapping[int, Sequence[str]] = {}
        self._earlier: Mapping[int, Sequence[str]] = {}
        self._keepers: Sequence[int] = ()

    async def collect(self) -> dict[str, Any]:
        """Ask every server once; return the report as ``cluster_status``.

        Raises:
            Refusal: one of the given controllers is not a controller.
        """
        answers = await query_controllers(self._network, self.controllers)
        answers |= await query_all(self._network, unqueried_controllers(answers), "status")
        answers = without_former_controllers(answers)
        others = [endpoint for endpoint in self.controllers if endpoint not in answers]
        foreign = find_foreign_controllers(answers)
        answers = {endpoint: answer for endpoint, answer in answers.items() if endpoint not in foreign}
        members = [
            dict(member_status(answer, "controller"), endpoint=endpoint)
            for endpoint, answer in answers.items()
            if is_controller_status(answer)
        ]
        self._update_configuration(members)
        is_confirmed = not members or knows_leader(members)
        listed: Mapping[int, Sequence[str]] = self._config.get("groups", {})
        groups = {**self._earlier, **self._former, **listed}
        servers = dict.fromkeys(endpoint for endpoints in groups.values() for endpoint in endpoints)
        statuses = await query_all(self._network, list(servers), "status")
        answering = {gid: _group_members(statuses, endpoints) for gid, endpoints in groups.items()}
        cluster = next((member["cluster"] for member in members if member.get("cluster")), "")
        by_group = {gid: [each for each in found if _is_of(each, gid, cluster)] for gid, found in answering.items()}
        incomplete = {gid: by_group[gid] for gid in listed if len(answering[gid]) < len(listed[gid])}
        moved = await self._find_moved(incomplete, statuses, cluster)
        by_group = {gid: by_group[gid] + moved.get(gid, []) for gid in by_group}
        left = removed_group_states(self._config.get("num", 0), listed, self._former, self._keepers, by_group)
        shown = {gid: by_group.get(gid, []) for gid in sorted({*listed, *left})}
        learners = {learner["node"] for member in members for learner in member.get("learners", ())}
        peers = {node for member in members for node in member.get("peers", ())}
        controllers = len(peers - learners) or len(answers)
        addresses = {gid: len(listed[gid]) for gid in listed}
        awaited = {gid: len(groups[gid]) for gid in left if left[gid] == NEEDED and gid in groups}
        outages = find_outages(controllers, members, addresses | awaited, by_group)
        unserved = {outage["group"] for outage in outages}
        strangers = find_strangers({gid: answering.get(gid, ()) for gid in shown}, unserved, cluster)
        unjoined = not_joined(members, groups) if is_confirmed else {}
        ahead = await self._find_ahead(by_group) if members and is_confirmed else {}
        expected = {endpoint for gid in shown for endpoint in groups.get(gid, ())}
        unreachable = [
            *(endpoint for endpoint, answer in answers.items() if not is_controller_status(answer)),
            *(at for at in statuses if at in expected and at not in answers and not is_status(statuses[at])),
        ]
        # A group that has left is needed until its shards have moved.
        needed = {"controller": members} | {gid: shown[gid] for gid in shown if left.get(gid) != FREE}
        findings = {
            **find_learners({"controller": members, **by_group}),
            "other_controllers": others if 2 * len(others) >= len(self.controllers) else [],
            "moved": [
                {"group": gid, "node": each["node"], "endpoint": each["endpoint"]}
                for gid in moved
                for each in moved[gid]
            ],
            "alone": [name for name in needed if leader_of(needed[name]).get("alone")],
            "cut_off": [gid for gid in shown if is_confirmed and leader_of(shown[gid]).get("cut_off")],
            "certificates": {
                at: str(error)
                for at, error in (answers | statuses).items()
                if at in unreachable and "certificate" in str(error)
            },
            "unreached": find_unreached({name: needed[name] for name in needed if name not in unserved}),
            "survives": find_survived(needed, unserved),
        }
        return {
            "controller": _own_fields(sorted(members, key=node_of)),
            "groups": {gid: _own_fields(shown[gid]) for gid in shown},
            "config": dict(self._config),
            **({} if is_confirmed else {"unconfirmed": True}),
            **({"foreign": foreign} if foreign else {}),
            **({"left": left} if left else {}),
            **({"strangers": strangers} if strangers else {}),
            **({"unserved": outages} if outages else {}),
            **({"missing_addresses": missing} if (missing := find_missing_addresses(addresses, by_group)) else {}),
            **({"without_room": full} if (full := find_full_disks(members, by_group)) else {}),
            **({"ownerless": unowned} if is_confirmed and (unowned := count_unowned_shards(self._config)) else {}),
            **({"gone": gone} if (gone := find_gone_shards(by_group)) else {}),
            **({"not_joined": unjoined} if unjoined else {}),
            **({"ahead": ahead} if ahead else {}),
            **{name: found for name, found in findings.items() if found},
            "unreachable": unreachable,
        }

    async def _find_moved(self, groups: Groups, asked: Container[str], cluster: str) -> dict[int, list[dict[str, Any]]]:
        """Return gid → status of the voters that answer where these members reach them, and were not asked."""
        endpoints = {gid: unqueried_members(members, asked) for gid, members in groups.items()}
        statuses = await query_all(self._network, [*{at: None for gid in groups for at in endpoints[gid]}], "status")
        return {
            gid: [
                member | {"moved": True}
                for member in _group_members(statuses, endpoints[gid])
                if member.get("voter") and _is_of(member, gid, cluster)
            ]
            for gid in groups
        }

    async def _find_ahead(self, groups: Groups) -> dict[int, int]:
        """Return gid → configuration of the groups that have one which no controller knows, or another one."""
        known = {gid: max([member.get("configuration", 0) for member in groups[gid]], default=0) for gid in groups}
        contradicted = {gid for gid in groups if any(member.get("contradicted") for member in groups[gid])}
        if max(known.values(), default=0) <= self._config["num"]:
            return {gid: known[gid] for gid in contradicted}
        # It may have been created since the controllers were asked.
        answers = (await query_controllers(self._network, self.controllers)).values()
        found = [member_status(answer, "controller") for answer in answers if is_controller_status(answer)]
        newest = max([member["config"]["num"] for member in found], default=max(known.values()))
        return {gid: num for gid, num in known.items() if num > newest or gid in contradicted}

    def _update_configuration(self, members: Sequence[Mapping[str, Any]]) -> None:
        for member in members:
            if not self._config or member["config"]["num"] > self._config["num"]:
                self._config, self._former = member["config"], member.get("former", {})
                self._earlier, self._keepers = member.get("earlier", {}), member.get("keepers", ())


def _group_members(statuses: Mapping[str, Any], endpoints: Sequence[str]) -> list[dict[str, Any]]:
    return [dict(member_status(statuses[at], "group"), endpoint=at) for at in endpoints if is_status(statuses[at])]


def _own_fields(members: Members) -> list[dict[str, Any]]:
    return [{name: value for name, value in member.items() if name not in _ABOUT_OTHERS} for member in members]


def _is_of(member: Mapping[str, Any], gid: int, cluster: str) -> bool:
    return gid_of(member, gid) == gid and not is_other_cluster(cluster, member.get("cluster", ""))


def find_strangers(listed: Mapping[int, Members], unserved: Container[Any], cluster: str = "") -> list[dict[str, Any]]:
    """Return the servers that do not belong to the group that lists them: of another gid or cluster, or of another
    group with its gid, unless that is reported with the groups that cannot serve.

    >>> wrong = {"endpoint": "b", "gid": 7, "other_group_joined": True}
    >>> find_strangers({7: [{"endpoint": "a", "gid": 7}, wrong]}, unserved=[8])
    [{'endpoint': 'b', 'listed': 7, 'gid': 7}]
    """
    return [
        {"endpoint": member["endpoint"], "listed": gid, "gid": gid_of(member, gid)}
        for gid, members in listed.items()
        for member in members
        if not _is_of(member, gid, cluster) or (member.get("other_group_joined") and gid not in unserved)
    ]


def find_learners(groups: Mapping[Any, Members]) -> dict[str, list[dict[str, Any]]]:
    """Return the learners as their leaders report them: the ``spares``, and all others as ``joining``."""
    found: dict[str, list[dict[str, Any]]] = {"joining": [], "spares": []}
    for name, members in groups.items():
        for learner in leader_of(members).get("learners", ()):
            found["spares" if "spare" in learner else "joining"].append({"group": name, **learner})
    return found


def not_joined(controllers: Members, known: Container[int]) -> dict[int, list[str]]:
    """Return gid → endpoints of the servers whose group is not in ``known``, as reported by the controllers."""
    reported: dict[int, dict[str, None]] = {}
    for member in controllers:
        for gid, endpoints in member.get("waiting", {}).items():
            reported.setdefault(gid, {}).update(dict.fromkeys(endpoints))
    return {gid: list(endpoints) for gid, endpoints in sorted(reported.items()) if gid not in known}


async def _add_rates(network: IPlainNetwork, clock: Any, report: Mapping[str, Any]) -> None:
    """Ask the servers that receive shards a second time, and add the transfer rates to the report."""
    members = [member for members in report["groups"].values() for member in members]
    receiving = {member["endpoint"]: member for member in members if member.get("arriving")}
    if not receiving:
        return
    started = clock.seconds()
    await deferLater(clock, RATE_SECONDS)
    for endpoint, answer in (await query_all(network, list(receiving), "status")).items():
        if is_status(answer):
            receiving[endpoint] |= with_rates(
                receiving[endpoint], member_status(answer, "group"), clock.seconds() - started
            )
