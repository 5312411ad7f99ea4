"""Joins groups and changes their addresses, after checking that the given servers respond and belong to the group.

``join`` and ``readdress`` implement the commands of the same names. The clock is passed in, so that the simulator can
run the same checks as users.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from twisted.internet.defer import ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import ControllerClerk, Owner
from twisted_kv.common.codec import Malformed
from twisted_kv.common.memory.group_room import OVERFLOW_ADVICE, GroupRoom, find_overflow
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.errors import BadRequest, CommandRefused, KVError, Overloaded
from twisted_kv.interfaces import LeaderCall, LostAnswer, NotSent
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.operations.cluster_status.query import QUERY_SECONDS, RETRY_SECONDS
from twisted_kv.operations.cluster_status.removed_groups import NEEDED
from twisted_kv.state_machine.configuration import NO_GROUP, Configuration, is_other_cluster
from twisted_kv.state_machine.controller.config_changes import NOT_LOST_ADVICE, apply_change, lost_configurations_text
from twisted_kv.state_machine.controller_commands import ConfigurationChange
from twisted_kv.transport.protocol import ADM_LOAD, CUT_REQUEST, IAM, WHO, WHO_REQUEST, CutRequest, GroupLoad, Iam, Who

CONFIGURED_SECONDS: Final = 5.0
CLAIM_SECONDS: Final = 60.0
"""Before registering a recovered group, the controllers probe each of its former groups for several seconds."""


def _ignore(line: str) -> None:
    """Discard a message."""


async def join(
    admin: ControllerClerk,
    network: Any,
    clock: IReactorTime,
    controllers: Sequence[str],
    groups: Mapping[int, Sequence[str]],
    timeout: float,
    warn: Callable[[str], None] = _ignore,
) -> Configuration:
    """Check the servers of new groups, let the groups join, and return the new configuration.

    Args:
        network, controllers: used to collect the status of the cluster.
        groups: maps each gid to the group's endpoints. Any of the group's voters that are not listed are discovered and
            added too.
        timeout: the timeout for each step, in seconds.
        warn: called with each message for the user.

    Raises:
        CommandRefused: a check failed, and nothing was changed.
        KVError: the controllers refused the change, or did not answer.
    """
    identities, complete = await check_join(admin, network, clock, controllers, groups, timeout), {}
    for gid, endpoints in groups.items():
        complete[gid] = await complete_endpoints(admin, endpoints, identities[gid])
        if added := complete[gid][len(endpoints) :]:
            warn(f"group {gid} has more servers, which join too: {', '.join(added)}")
    after = await admin.join(complete, identities=identities, timeout=timeout)
    for gid in await find_unconfigured(admin, clock, complete):
        warn(
            f"warning: group {gid} has joined, but receives no configuration: its servers probably reach no "
            "controller, and serve nothing until their option --controller is corrected"
        )
    return after


async def readdress(
    admin: ControllerClerk,
    clock: IReactorTime,
    gid: int,
    endpoints: Sequence[str],
    timeout: float,
    *,
    claim_seconds: float = 0,
    newer_servers_lost: bool = False,
    warn: Callable[[str], None] = _ignore,
    on_wait: Callable[[str], None] = _ignore,
    accept_missing: Callable[[Sequence[str]], bool] = lambda endpoints: True,
) -> Configuration:
    """Check the servers at the new endpoints of a group, change its endpoints, and return the new configuration.

    A recovered group is registered as the owner of its gid, and starts serving again.

    Args:
        timeout: the timeout for each step, in seconds.
        claim_seconds: the timeout to use instead when registering a recovered group.
        newer_servers_lost: whether to accept a recovered group that may lack data, as in ``verify_readdress``.
        warn: called with each warning.
        on_wait: called with the reason before a step that takes several seconds.
        accept_missing: called with the new endpoints that do not answer. It returns whether to make the change anyway.

    Raises:
        CommandRefused: a check has failed; nothing was changed.
        KVError: the controllers have refused the change, or did not answer.
    """
    claims, silent, missing = await verify_readdress(admin, clock, gid, endpoints, timeout, newer_servers_lost)
    if missing and not accept_missing(missing):
        raise CommandRefused("nothing was changed")
    is_recovered = bool(claims[0].get("claimant"))
    former_are_silent = f"that the former servers of group {gid} are silent"
    if is_recovered:
        timeout = claim_seconds or timeout
        on_wait(f"the controllers check for some seconds {former_are_silent}")
    for claim in claims:
        try:
            after = await admin.readdress(gid, endpoints, **claim, timeout=timeout)
        except Overloaded as busy:
            if not is_recovered:
                raise
            raise Overloaded(f"the controllers still check {former_are_silent}", busy.retry_after) from None
    if is_recovered and [*after.groups.get(gid, endpoints)] != [*endpoints]:
        warn(f"warning: these are servers of a former group {gid}; the present one keeps its addresses")
    if silent:
        warn(f"warning: no answer from {', '.join(silent)}; group {gid} is readdressed anyway")
    if len(silent) == len(endpoints):
        warn(
            f"warning: clients reach no server of group {gid} now; if that is a mistake, readdress it again "
            f"(twisted-kv query {after.num - 1} shows its former addresses)"
        )
    return after


# ── the checks ─────────────────────────────────────────────────────────────────────────────────────


async def check_join(
    admin: ControllerClerk,
    network: Any,
    clock: IReactorTime,
    controllers: Sequence[str],
    groups: Mapping[int, Sequence[str]],
    timeout: float,
) -> dict[int, str]:
    """Check that the groups may join, and return their identities by gid. Arguments and errors are as in ``join``."""
    identities = {}
    for gid, endpoints in groups.items():
        owner = await admin.owner(gid, timeout=timeout)
        identities[gid] = await verify_group(admin, clock, gid, endpoints, timeout, owner.cluster)
        if await takes_addresses(admin, owner, endpoints, identities[gid]):
            await refuse_if_needed(network, controllers, gid)
    return identities


async def verify_group(
    admin: ControllerClerk, clock: IReactorTime, gid: int, endpoints: Sequence[str], timeout: float, cluster: str = ""
) -> str:
    """Check that a majority of these servers have formed the group ``gid``, and return the group's identity.

    The servers are asked repeatedly until the timeout, because they may still be starting.

    Args:
        cluster: the ID of the cluster that the group is to join, or "" to skip that check.
    Raises:
        CommandRefused: no majority has formed the group, or a server belongs to another group or cluster.
    """
    _check_not_empty(gid, endpoints)
    deadline = clock.seconds() + timeout
    while True:
        known = await admin.probe(endpoints, timeout=QUERY_SECONDS)
        _check_membership(gid, known, cluster)
        for server in known.values():
            if server is not None and server.identity and _has_majority(known, server.identity):
                return server.identity
        if clock.seconds() >= deadline:
            raise CommandRefused(
                f"group {gid} is not ready: no majority of its servers has formed one group"
                f"{_missing_servers_text(known)}; nothing was changed; --unchecked skips this check"
            )
        await deferLater(clock, RETRY_SECONDS)


async def takes_addresses(admin: ControllerClerk, owner: Owner, endpoints: Sequence[str], identity: str) -> bool:
    """Return whether a joining group reuses an address of the different group that has, or had, the same gid.

    Its servers were then probably restarted with empty directories. A group that was recovered from the earlier group
    does not count.
    """
    if owner.identity in ("", identity) or {*owner.endpoints}.isdisjoint(endpoints):
        return False
    recovered = await find_recovered(admin, endpoints)
    return recovered is None or owner.identity not in recovered.former_identities


async def find_unconfigured(
    admin: ControllerClerk, clock: IReactorTime, groups: Mapping[int, Sequence[str]]
) -> list[int]:
    """Return the joined groups whose servers receive no configuration, and so probably reach no controller."""
    deadline, pause = clock.seconds() + CONFIGURED_SECONDS, RETRY_SECONDS / 4
    waiting = list(groups)
    while waiting and clock.seconds() < deadline:
        await deferLater(clock, pause)
        pause = RETRY_SECONDS
        known = {gid: await admin.probe(groups[gid], timeout=QUERY_SECONDS) for gid in waiting}
        waiting = [gid for gid in waiting if not any(server and server.cluster for server in known[gid].values())]
    return waiting


class CheckedServers(NamedTuple):
    """The result of checking the servers at a group's new endpoints.

    Attributes:
        claims: one dict of keyword arguments for each ``ControllerClerk.readdress`` call to make. The arguments
            transfer ownership of the gid, if that is necessary.
        silent: the endpoints that do not answer.
        missing: the unresponsive endpoints that are not expected to be down, and so are probably wrong.
    """

    claims: Sequence[dict[str, Any]]
    silent: list[str]
    missing: list[str]


async def verify_readdress(
    admin: ControllerClerk,
    clock: IReactorTime,
    gid: int,
    endpoints: Sequence[str],
    timeout: float,
    newer_servers_lost: bool,
) -> CheckedServers:
    """Check the servers at a group's new endpoints.

    Args:
        newer_servers_lost: whether to accept a recovered group that may lack data. Normally it is rejected if the
            controllers know of newer servers or log entries in the original group, or if the gid belongs to a group
            that was recovered from another directory.

    Raises:
        CommandRefused: one of these applies: ``verify_endpoints`` fails; the group was recovered although most of its
            original servers still run; the group was recovered and some of its endpoints do not respond; or the
            responding servers do not know their group yet.
    """
    owner = await admin.owner(gid, timeout=timeout)
    if await is_foreign_group(admin, owner):
        # The servers that take its place are started later.
        own = owner._replace(identity="")
        return CheckedServers([{"disclaimed": owner.identity}], await verify_endpoints(admin, gid, endpoints, own), [])
    missing = await wait_for_servers(admin, clock, gid, endpoints, owner.endpoints, timeout)
    known = await admin.probe(endpoints, timeout=QUERY_SECONDS)
    recovered = _last_recovered(known)
    if recovered is None:
        answering = {at: server for at, server in known.items() if server is not None}
        unknown = [at for at, server in answering.items() if not server.identity]
        # Next to a majority of the group that joined, such servers can only be waiting to be added.
        if owner.identity and unknown and not _has_majority(known, owner.identity):
            # If they were recovered, changing the addresses without registering them would stop the group serving.
            raise CommandRefused(
                f"the servers at {', '.join(unknown)} do not know their group yet: they are still loading their "
                "data, or have empty directories; nothing was changed. Repeat the command when they have started, or "
                "with a longer --timeout; --unchecked changes only the addresses"
            )
        silent = await verify_endpoints(admin, gid, endpoints, owner, newer_servers_lost)
        return CheckedServers([{}], silent, missing)
    if not newer_servers_lost:
        await check_not_ahead(admin, recovered, timeout)
    owner = await admin.owner(gid, claimed_by=(recovered.identity, *recovered.former_identities), timeout=timeout)
    # If the group has left and rejoined, a former identity can own an earlier membership. The current owner comes
    # first, so that nothing has changed if it is refused.
    is_other = newer_servers_lost and owner.identity not in ("", recovered.identity, *recovered.former_identities)
    replaced = (*recovered.former_identities, *([owner.identity] if is_other else []))
    former = sorted(replaced, key=lambda identity: identity != owner.identity)
    epochs = {} if newer_servers_lost else dict(zip(recovered.former_identities, recovered.former_epochs, strict=False))
    index = None if newer_servers_lost else recovered.recovered_index
    claimant = {"claimant": recovered.identity, "known_index": index}
    claims = [{"disclaimed": identity, "known_epoch": epochs.get(identity), **claimant} for identity in former]
    if owner.identity in former:
        await _check_majority_lost(admin, gid, owner)
        owner = owner._replace(identity=recovered.identity)
        if silent := await verify_endpoints(admin, gid, endpoints, owner):
            raise CommandRefused(
                f"no answer from {', '.join(silent)}: name only servers that were recovered or added since; the lost "
                "ones must stay off; nothing was changed"
            )
    return CheckedServers(claims, await verify_endpoints(admin, gid, endpoints, owner), missing)


async def check_not_ahead(admin: ControllerClerk, server: Iam, timeout: float) -> None:
    """Raise CommandRefused if a server has a configuration that the controllers have lost."""
    if server.configuration and server.configuration > (await admin.query(-1, timeout=timeout)).num:
        raise CommandRefused(f"{lost_configurations_text(server.gid, server.configuration)}; nothing was changed")


async def _check_majority_lost(admin: ControllerClerk, gid: int, owner: Owner) -> None:
    """Raise CommandRefused if a majority of a recovered group's original servers are still running.

    Those servers have all acknowledged writes, and registering the recovered group would stop them.
    """
    known = await admin.probe(owner.endpoints, timeout=QUERY_SECONDS)
    if _has_majority(known, owner.identity):
        running = [endpoint for endpoint, server in known.items() if server and server.identity == owner.identity]
        raise CommandRefused(
            f"group {gid} has not lost its majority: {', '.join(running)} still run, with writes that the recovered "
            f"server may lack; nothing was changed. {NOT_LOST_ADVICE}"
        )


async def find_majority(
    network: Any, controllers: Sequence[str], name: int | str, identities: Sequence[str]
) -> list[str]:
    """Return the endpoints of a group's responding servers if they include a majority of its voters, or else [].

    This works without a majority of the controllers.

    Args:
        name: the group's gid, or "controller".
        identities: the group identities that count. Servers with other identities are ignored.
    """
    report = await StatusCollector(network, controllers).collect()
    members = report.groups.get(name, []) if isinstance(name, int) else report.controller
    servers: dict[str, Iam] = {}
    for endpoint in [member.endpoint for member in members]:
        with suppress(NotSent, LostAnswer, Malformed):
            servers[endpoint] = IAM.decode(await network.call(endpoint, WHO, WHO_REQUEST.encode(Who()), QUERY_SECONDS))
    for identity in identities:
        running = {server.node: at for at, server in servers.items() if server.identity == identity}
        if any(is_quorum(running.keys(), frozenset(dict(servers[at].voters))) for at in running.values()):
            return [*running.values()]
    return []


async def refuse_if_needed(network: Any, controllers: Sequence[str], gid: int) -> None:
    """Raise CommandRefused if the existing group ``gid`` is still needed, so new servers must not take its addresses.

    A group is needed until it has left and no longer stores any data.
    """
    report = await StatusCollector(network, controllers).collect()
    if gid in report.config.groups or report.left.get(gid) == NEEDED:
        raise CommandRefused(
            f"these servers have the addresses of group {gid}, but not its directories, which are still needed: put "
            "these back; nothing was changed"
        )


async def wait_for_servers(
    admin: ControllerClerk,
    clock: IReactorTime,
    gid: int,
    endpoints: Sequence[str],
    present: Sequence[str],
    timeout: float,
) -> list[str]:
    """Wait until the servers at a group's new endpoints answer, because they may still be starting.

    A server that has not loaded its data yet answers, but does not know its group. The wait also continues for such a
    server, until the timeout.

    Args:
        present: the group's endpoints in the configuration. These servers may be down, as long as at least one of
            ``endpoints`` answers.

    Returns:
        the endpoints that should have answered before the timeout, but did not.

    Raises:
        CommandRefused: there are no endpoints.
    """
    _check_not_empty(gid, endpoints)
    deadline = clock.seconds() + timeout
    while True:
        known = await admin.probe(endpoints, timeout=QUERY_SECONDS)
        silent = [endpoint for endpoint, server in known.items() if server is None]
        is_late = clock.seconds() >= deadline
        if len(silent) < len(known) and all(endpoint in present for endpoint in silent):
            if is_late or all(server is None or server.identity for server in known.values()):
                return []
        elif is_late:
            return [endpoint for endpoint in silent if endpoint not in present] or silent
        await deferLater(clock, RETRY_SECONDS)


async def verify_endpoints(
    admin: ControllerClerk, gid: int, endpoints: Sequence[str], owner: Owner, newer_servers_lost: bool = False
) -> list[str]:
    """Check the servers at the new endpoints of a group, and return the endpoints that did not answer.

    Args:
        newer_servers_lost: as in ``verify_readdress``. It only affects the advice in an error message.

    Raises:
        CommandRefused: a server belongs to another group or cluster than ``owner``, or there are no endpoints.
    """
    _check_not_empty(gid, endpoints)
    known = await admin.probe(endpoints, timeout=QUERY_SECONDS)
    _check_membership(gid, known, owner.cluster)
    for endpoint, server in known.items():
        if server is not None and owner.identity and server.identity not in ("", owner.identity):
            advice = (
                "Run twisted-kv recover on a directory of the group that joined, and start that server"
                if newer_servers_lost
                else "Start it with its own directory; if it was recovered, and the servers that joined are lost for "
                "good, add --newer-servers-lost"
            )
            raise CommandRefused(
                f"{endpoint} is a server of another group {gid} than the one that joined; nothing was changed. {advice}"
            )
    return [endpoint for endpoint, server in known.items() if server is None]


async def complete_endpoints(admin: ControllerClerk, endpoints: Sequence[str], identity: str) -> list[str]:
    """Return the given endpoints of a group, plus the endpoints of any voters that were not given.

    Unresponsive voters are included too, because clients must be able to find them later.

    Args:
        endpoints: the given endpoints. Nothing is added if, not counting spares, there are as many as the group has
            voters.
        identity: the group's identity.
    """
    known = await admin.probe(endpoints, timeout=QUERY_SECONDS)
    members = [server for server in known.values() if server is not None and server.identity == identity]
    voters = max([server.voters for server in members], key=len, default=())
    found = {server.node for server in members}
    missing = [endpoint for node, endpoint in voters if node not in found and endpoint not in ("", *endpoints)]
    is_complete = len(endpoints) - len(found - dict(voters).keys()) >= len(voters)
    return [*endpoints] if is_complete else [*endpoints, *missing]


async def are_groups_healthy(admin: ControllerClerk, gids: Collection[int], timeout: float) -> bool:
    """Return whether, in each of these groups, a majority of the registered servers responds."""
    for gid in sorted(gids):
        owner = await admin.owner(gid, timeout=timeout)
        known = await admin.probe(owner.endpoints, timeout=QUERY_SECONDS) if owner.endpoints else {}
        if known and not _has_majority(known, owner.identity):
            return False
    return True


def check_leave(newest: Configuration, gids: Collection[int]) -> None:
    """Raise CommandRefused if ``gids`` mixes current groups with a gid that never existed, which suggests a typo."""
    mistyped = sorted({*gids} - newest.groups.keys() - {group.gid for group in newest.former})
    if mistyped and newest.groups.keys() & gids:
        raise CommandRefused(f"there is no group {', '.join(map(str, mistyped))}; nothing was changed")


async def check_memory(call_leader: LeaderCall, newest: Configuration, change: ConfigurationChange) -> None:
    """Raise BadRequest if, after this change, a group's shards would not fit into its memory.

    The controllers make the same check.
    """

    async def ask(gid: int) -> GroupRoom:
        with suppress(KVError):
            load = await call_leader(newest.groups[gid], ADM_LOAD, CUT_REQUEST.encode(CutRequest(gid)), QUERY_SECONDS)
            if isinstance(load, GroupLoad):
                return load.room
        return GroupRoom()

    rooms = dict(zip(newest.groups, await gather([ensureDeferred(ask(gid)) for gid in newest.groups]), strict=True))
    after = apply_change(newest, change)
    if isinstance(after, Configuration) and (found := find_overflow(newest.shards, after.shards, rooms)):
        raise BadRequest(f"{found}: {OVERFLOW_ADVICE}")


async def is_foreign_group(admin: ControllerClerk, owner: Owner) -> bool:
    """Return whether the servers of the group that owns a gid report that they belong to another cluster."""
    if not (owner.endpoints and owner.identity):
        return False
    known = await admin.probe(owner.endpoints, timeout=QUERY_SECONDS)
    claimants = [server for server in known.values() if server is not None and server.identity == owner.identity]
    return any(is_other_cluster(owner.cluster, server.cluster) for server in claimants)


async def find_recovered(admin: ControllerClerk, endpoints: Sequence[str]) -> Iam | None:
    """Return the WHO response of a server at these endpoints whose group was ever recovered, or None."""
    return _last_recovered(await admin.probe(endpoints, timeout=QUERY_SECONDS))


def _last_recovered(known: Mapping[str, Iam | None]) -> Iam | None:
    recovered = [server for server in known.values() if server is not None and server.former_identities]
    return max(recovered, key=lambda server: len(server.former_identities), default=None)


def _has_majority(known: Mapping[str, Iam | None], identity: str) -> bool:
    """Return whether a majority of the voters of the group with this identity have answered.

    Each answering member reports a list of voters, and a majority of any one list is enough. Spares do not count.
    """
    members = [server for server in known.values() if server is not None and server.identity == identity]
    for voters in [dict(member.voters) for member in members]:
        # A server that has not joined its group yet names no voters.
        answering = [server for server in members if server.node in voters or not voters]
        if 2 * len(answering) > min(len(known), len(voters or known)):
            return True
    return False


def _missing_servers_text(known: Mapping[str, Iam | None]) -> str:
    """Return a parenthesized list of the servers that do not answer or are waiting for their peers, or ""."""
    silent = [endpoint for endpoint, server in known.items() if server is None]
    waiting = [endpoint for endpoint, server in known.items() if server is not None and not server.identity]
    lists = (("no answer", silent), ("waiting for the others", waiting))
    lacking = "; ".join(f"{state}: {', '.join(endpoints)}" for state, endpoints in lists if endpoints)
    return f" ({lacking})" if lacking else ""


def _check_not_empty(gid: int, endpoints: Sequence[str]) -> None:
    if not endpoints:
        raise CommandRefused(
            f"group {gid} has no servers: list them after the =, separated by commas; nothing was changed"
        )


def _check_membership(gid: int, known: Mapping[str, Iam | None], cluster: str) -> None:
    for endpoint, server in known.items():
        if server is not None and server.gid != gid:
            actual = f"a server of group {server.gid}" if server.gid != NO_GROUP else "a controller"
            raise CommandRefused(f"{endpoint} is {actual}, not a server of group {gid}; nothing was changed")
        if server is not None and is_other_cluster(cluster, server.cluster):
            raise CommandRefused(
                f"{endpoint} belongs to cluster {server.cluster}, these controllers to {cluster}; nothing was changed"
            )
