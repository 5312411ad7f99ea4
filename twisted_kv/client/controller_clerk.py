"""The administration client, which sends configuration changes to the controllers.

Each change has a session and a sequence number that stay the same in every retry, so the controllers execute it once.
Invalid arguments are rejected before anything is sent. The controllers decide whether a change is possible.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.admin_arguments import (
    Groups,
    checked_endpoints,
    checked_flag,
    checked_integer,
    checked_prefixes,
    checked_string,
    checked_strings,
    join_command,
    leave_command,
    move_command,
)
from twisted_kv.client.batching.pending_calls import check_timeout, deadline_after, draw_nonce
from twisted_kv.client.quota_usage import QuotaStatus, ask_leaders, statuses_of
from twisted_kv.client.routing.cluster_vote import ROUND_SECONDS
from twisted_kv.client.routing.controller_list import ControllersClient
from twisted_kv.client.routing.failed_attempts import closed_error, outcome_unknown
from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.common.scheduling.backoff import FAILED_SERVER
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import BadRequest, NotAuthorized, Unavailable, by_name
from twisted_kv.interfaces import CallNotAuthorized, INetwork, Random
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Expired
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.controller_commands import (
    AUDIT_QUERIES,
    CONFIGURATION_QUERIES,
    USER_QUERIES,
    Abandon,
    AdminCommand,
    Audited,
    Change,
    ConfigurationAnswer,
    Configured,
    EditUser,
    Exchange,
    OpenAdminSession,
    QueryAudit,
    QueryConfiguration,
    QueryUsers,
    Readdress,
    RecordRestore,
    RemoveUser,
    ReserveRevisions,
    RotateSecret,
    SetUser,
)
from twisted_kv.state_machine.quotas import Quota, RemoveQuota, SetQuota
from twisted_kv.state_machine.users import NAME_PATTERN, User, Users, Verifier
from twisted_kv.transport.protocol import (
    ADMINISTER,
    CTL_AUDIT,
    CTL_CHANGE,
    CTL_ENROLL,
    CTL_QUERY,
    CTL_USERS,
    ENROLL,
    IAM,
    WHO,
    WHO_REQUEST,
    GroupLoad,
    Iam,
    Who,
)


class Owner(NamedTuple):
    """The group that owns a gid.

    Attributes:
        cluster: the cluster's ID.
        identity: the identity of the servers that claimed the gid, as returned by ``ControllerClerk.probe``, or "" if
            none did.
        endpoints: the group's last known endpoints. It is empty if there is no such group.
    """

    cluster: str
    identity: str = ""
    endpoints: tuple[str, ...] = ()


class NewClaim(NamedTuple):
    """The options of a ``readdress`` that transfers ownership of a gid from one group to another.

    A group's *claim* is the controllers' record that the group owns its gid. ``ControllerClerk.readdress`` describes
    the fields, which are sent in the AdminCommand.
    """

    disclaimed: str = ""
    claimant: str = ""
    known_epoch: int | None = None
    known_index: int | None = None


class ControllerClerk:
    """An administration client of one cluster. Concurrent calls are independent changes.

    Args:
        controllers: the Twisted client endpoint strings of one or more controllers.
        random: the source of session IDs and retry delays. Seed it from the system except in a simulation.
        network: the network to use. This object does not close it.
        check_endpoint: raises ValueError for an invalid endpoint string.
        caller: the user on whose behalf a server calls (state_machine/users). Servers overwrite it in client requests.
        own_cluster: returns the calling server's cluster ID, if it is known. No other cluster is then used.

    Changes fire with the Configuration that they created, or with the newest one if there was nothing to change. Every
    call can fail with

    - BadRequest or a subclass (NoSuchGroup, NoSuchShard, GroupExists, WrongType): nothing was changed;
    - OutcomeUnknown (never a query): it was changed once or not at all;
    - Unavailable, Overloaded: nothing was changed and will not be;
    - NotAuthorized: nothing was changed.

    Attributes:
        timeout: the default timeout for calls, in seconds.
    """

    timeout: float = CALL_TIMEOUT_SECONDS

    def __init__(
        self,
        controllers: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        check_endpoint: Callable[[str], object] = lambda _: None,
        caller: str = "",
        own_cluster: Callable[[], str] = lambda: "",
    ) -> None:
        self._own_cluster = own_cluster
        self._caller = caller
        self._check_endpoint = check_endpoint
        self._clock = clock
        self._random = random
        self._network = network
        self.leader_client = ControllersClient(controllers, clock, random, network, lambda: self._cluster)
        self._cluster = ""
        self._session = AdminSession(draw_nonce(self._random))
        self._probes = RunningTasks()
        self._closed = False

    def join(
        self,
        groups: Groups,
        *,
        identities: Mapping[int, str] | None = None,
        timeout: float | None = None,
    ) -> Deferred[Configuration]:
        """Add groups in one new configuration, rebalancing the shards evenly with as few moves as possible.

        Args:
            groups: a mapping from each gid (1 or greater) to the Twisted client endpoint strings of the group's
                servers. Adding an existing gid has no effect if the servers are the same, and fails with GroupExists if
                they differ. If any group is invalid, none is added.
            identities: a mapping from each gid to the group's identity, as returned by ``probe``. This prevents other
                servers from serving under that gid.
        """
        return self._change(lambda: join_command(groups, identities or {}, self._check_endpoint), timeout)

    def leave(self, gids: Iterable[int], *, timeout: float | None = None) -> Deferred[Configuration]:
        """Remove groups in one new configuration, reassigning their shards to the remaining groups.

        Args:
            gids: the IDs of the groups to remove. Unknown IDs are ignored.

        If no group remains, the last owners keep the data until another group joins.
        """
        return self._change(lambda: leave_command(gids), timeout)

    def move(self, shard: int, gid: int, *, timeout: float | None = None) -> Deferred[Configuration]:
        """Assign one shard to another group, without moving any other shard.

        Args:
            shard: the shard number, from 0. The call fails with NoSuchShard if it is out of range.
            gid: the destination group's ID. The call fails with NoSuchGroup if it is not in the latest configuration.

        A later ``join`` or ``leave`` may move the shard again to balance the groups.
        """
        return self._change(lambda: move_command(shard, gid), timeout)

    def readdress(
        self,
        gid: int,
        endpoints: Sequence[str],
        *,
        disclaimed: str = "",
        claimant: str = "",
        known_epoch: int | None = None,
        known_index: int | None = None,
        timeout: float | None = None,
    ) -> Deferred[Configuration]:
        """Change a group's endpoints, without moving any shards.

        Args:
            gid: the ID of a group that is in the latest configuration or has left. Any other ID fails with NoSuchGroup.
            endpoints: the Twisted client endpoint strings of all the group's servers.
            disclaimed: the identity (from ``probe``) of another cluster's group that was joined by mistake. Its claim
                to the gid is revoked, so that new servers in this cluster, with empty directories, can use the gid.
            claimant: the identity of a group that takes over the claim because it was recovered from the disclaimed
                group (see ``former_identities`` in the results of ``probe``).
            known_epoch: the number in ``former_epochs`` that corresponds to ``disclaimed``. If it is given, the call
                fails with BadRequest if the controllers know of newer servers in the group.
            known_index: the claimant's ``recovered_index``. If it is given, the call fails with BadRequest if the
                controllers know that the group committed later entries.

        The controllers do not check that the servers belong to the group, so call ``probe`` first.
        """

        def change() -> Change:
            return Readdress(checked_integer("gid", gid), checked_endpoints(endpoints, self._check_endpoint))

        return self._change(change, timeout, NewClaim(disclaimed, claimant, known_epoch, known_index))

    @property
    def controllers(self) -> tuple[str, ...]:
        """The endpoints given to this Clerk, and the controller endpoints that it learns from responses."""
        return self.leader_client.endpoints

    def owner(self, gid: int, *, claimed_by: Collection[str] = (), timeout: float | None = None) -> Deferred[Owner]:
        """Fire with the Owner of ``gid``: the current or most recent group to use this gid.

        Args:
            claimed_by: group identities to prefer. A group with one of these identities is returned even if another
                group now has the gid.
        """
        return ensureDeferred(self._owner(gid, claimed_by, timeout))

    def set_user(
        self,
        name: str,
        *,
        reads: Iterable[str] = (),
        writes: Iterable[str] = (),
        admin: bool = False,
        verifier: Verifier | None = None,
        keep_secret: bool = False,
        timeout: float | None = None,
    ) -> Deferred[Configuration]:
        """Create or replace a user, keeping any rate limit. This does not create a configuration.

        Args:
            name: the username, of up to 64 letters, digits and the characters ``._@-``.
            admin: whether the user has all permissions.
            reads, writes: the key prefixes that the user may read and write, respectively. "" matches every key.
            verifier: the verifier for the user's password (from ``transport/scram.verifier_of``). Without one, the user
                needs a certificate.
            keep_secret: whether to keep the user's existing verifier.
        """

        def change() -> Change:
            user = User(
                checked_string("a name", name), admin, checked_prefixes(reads), checked_prefixes(writes), verifier
            )
            return SetUser(user, keep_secret)

        return self._change(change, timeout)

    def edit_user(
        self,
        name: str,
        *,
        add_reads: Iterable[str] = (),
        add_writes: Iterable[str] = (),
        remove_reads: Iterable[str] = (),
        remove_writes: Iterable[str] = (),
        rate: int | None = None,
        timeout: float | None = None,
    ) -> Deferred[Configuration]:
        """Change some of a user's permissions or the rate limit atomically, and keep everything else.

        Args:
            name: the name of an existing user.
            add_reads, add_writes: the key prefixes to grant.
            remove_reads, remove_writes: the key prefixes to revoke, together with any longer prefixes that they cover.
                They are removed before the others are added.
            rate: the number of keys per second that the user may read and write in each group. 0 removes the limit, and
                None keeps the current one.
        """

        def change() -> Change:
            reads, writes, *removed = map(checked_prefixes, (add_reads, add_writes, remove_reads, remove_writes))
            limit = None if rate is None else checked_integer("rate", rate)
            return EditUser(checked_string("a name", name), reads, writes, removed[0], removed[1], limit)

        return self._change(change, timeout)

    def remove_user(self, name: str, *, timeout: float | None = None) -> Deferred[Configuration]:
        """Remove the user called ``name``, if it exists. This does not create a configuration."""
        return self._change(lambda: RemoveUser(checked_string("a name", name)), timeout)

    def users(self, *, timeout: float | None = None) -> Deferred[Users]:
        """Fire with all users, without their password hashes (``verifier``)."""
        return ensureDeferred(self._users(timeout))

    def set_quota(
        self, name: str, prefixes: Iterable[str], *, memory: int, evict: bool = False, timeout: float | None = None
    ) -> Deferred[Configuration]:
        """Create or replace a memory quota. This does not create a configuration.

        Args:
            name: the quota's name, of up to 64 letters, digits and the characters ``._@-``.
            prefixes: the prefixes of its keys. A key counts against the quota with the longest matching prefix.
            memory: the limit in bytes, for the whole cluster.
            evict: whether to delete the least valuable keys instead of rejecting writes. If the existing keys exceed
                the limit, some of them are deleted immediately.
        """

        def change() -> Change:
            counted = tuple(sorted({*checked_strings(prefixes, "prefixes", "a prefix")}))
            size = checked_integer("size in bytes", memory)
            return SetQuota(Quota(checked_string("a name", name), counted, size, checked_flag("evict", evict)))

        return self._change(change, timeout)

    def remove_quota(self, name: str, *, timeout: float | None = None) -> Deferred[Configuration]:
        """Remove the quota called ``name``, if it exists. Its keys then count against any with a shorter prefix."""
        return self._change(lambda: RemoveQuota(checked_string("a name", name)), timeout)

    def quotas(self, *, timeout: float | None = None) -> Deferred[list[QuotaStatus]]:
        """Fire with a list of all quotas and their usage, sorted by name."""
        return ensureDeferred(self._query_quotas(timeout))

    def audit(self, first: int = -100, count: int = 100, *, timeout: float | None = None) -> Deferred[Audited]:
        """Read the audit log, which records administrators' requests. Fires with an Audited object.

        Args:
            first: the number of the first record to return, from 1. A negative number counts back from the end.
            count: the maximum number of records to return.
        """
        return ensureDeferred(self._audit(first, count, timeout))

    def query(self, num: int = -1, *, timeout: float | None = None) -> Deferred[Configuration]:
        """Fire with a configuration, confirmed by a majority of the controllers.

        Args:
            num: the configuration number. Configuration 0 is empty. With -1, or a number that does not exist yet, the
                call returns the latest configuration. Other negative numbers fail with NoSuchShard.
        """
        return ensureDeferred(self._query(num, timeout))

    def probe(self, endpoints: Iterable[str], *, timeout: float = 2.0) -> Deferred[dict[str, Iam | None]]:
        """Ask servers for their identities. This works even without a majority.

        Args:
            endpoints: the servers' Twisted client endpoint strings.
            timeout: the timeout in seconds. All servers are queried concurrently.

        Fires with a dict that maps each endpoint to an Iam, or to None if the server did not respond. Fails with
        NotAuthorized if all servers reject the request.
        """
        return ensureDeferred(self._probe(endpoints, timeout))

    def close(self) -> Deferred[None]:
        """End every call. Fires when the client has left nothing in the reactor."""
        self._closed = True
        self.leader_client.close()
        self._probes.cancel()
        return succeed(None)

    def _change(self, change: Any, timeout: float | None, claim: NewClaim | None = None) -> Deferred[Configuration]:
        return ensureDeferred(self._execute(change, timeout, claim or NewClaim()))

    async def _execute(self, make_change: Any, timeout: float | None, claim: NewClaim) -> Configuration:
        deadline = deadline_after(self._clock, timeout, self.timeout)
        change = make_change()
        while True:
            session = self._session
            number = await self._session_number(session, deadline)
            sequence, floor = session.begin()
            ids = (number, sequence, floor)
            command = AdminCommand(*ids, change, self._caller, cluster=self._cluster, **claim._asdict())
            try:
                answer, maybe_executed = await self._call(CTL_CHANGE, _encode(command), deadline, is_write=True)
            finally:
                session.end(sequence)
            if isinstance(answer, Configured):
                return answer.configuration
            if isinstance(answer, ErrorOutcome):
                # Servers do not store these two errors as results, so an earlier attempt may still be executed.
                if maybe_executed and answer.error in ("Overloaded", "Unavailable"):
                    raise outcome_unknown(answer.text)
                raise by_name(answer.error, answer.text)
            assert isinstance(answer, Expired), answer
            if self._session is session:
                self._session = AdminSession(draw_nonce(self._random))
            if maybe_executed:
                raise outcome_unknown("the controllers no longer know the session")

    async def _session_number(self, session: AdminSession, deadline: float) -> int:
        """Return the session's number, opening the session if necessary. Concurrent calls get the same number."""
        if not session.number:
            await self._find_cluster(deadline)
            body = ENROLL.encode(OpenAdminSession(session.nonce, self._cluster))
            answer, _ = await self._call(CTL_ENROLL, body, deadline, is_write=False)
            outcome = answer.outcomes[0]
            if isinstance(outcome, ErrorOutcome):
                raise by_name(outcome.error, outcome.text)
            assert isinstance(outcome, Done), outcome
            session.number = outcome.value
        return session.number

    async def _query(self, num: int, timeout: float | None) -> Configuration:
        deadline = deadline_after(self._clock, timeout, self.timeout)
        return (await self._fetch_configuration(checked_integer("configuration number", num), deadline)).configuration

    async def _fetch_configuration(self, num: int, deadline: float, gid: int = 0) -> ConfigurationAnswer:
        await self._find_cluster(deadline)
        body = CONFIGURATION_QUERIES.encode(QueryConfiguration(num, gid, cluster=self._cluster))
        answer, _ = await self._call(CTL_QUERY, body, deadline, is_write=False)
        if isinstance(answer, ErrorOutcome):
            raise by_name(answer.error, answer.text)
        assert isinstance(answer, ConfigurationAnswer), answer
        self._cluster = answer.cluster
        return answer

    async def _find_cluster(self, deadline: float) -> None:
        """Find the cluster ID to include in requests, because an endpoint may belong to another cluster by mistake.

        An undecided vote is repeated while there is time, because its messages may only have been lost.
        """
        self._cluster, retries = self._cluster or self._own_cluster(), 0
        while not self._cluster:
            try:
                self._cluster = await self.leader_client.find_cluster(deadline)
                return
            except Unavailable:
                delay, retries = FAILED_SERVER.delay(retries, self._random), retries + 1
                if self._closed or self._clock.seconds() + delay + ROUND_SECONDS >= deadline:
                    raise
            await self.leader_client.sleep(delay)

    async def _owner(self, gid: int, claimed_by: Collection[str], timeout: float | None) -> Owner:
        deadline = deadline_after(self._clock, timeout, self.timeout)
        newest = await self._fetch_configuration(-1, deadline, checked_integer("gid", gid))
        configuration = newest.configuration
        found: list[Owner] = []
        for member in configuration.members + configuration.former[::-1]:
            if member.gid == gid:
                known = await self._fetch_configuration(member.joined, deadline, gid)
                found.append(Owner(newest.cluster, known.claimed_by, member.endpoints))
                if not claimed_by or known.claimed_by in claimed_by:
                    return found[-1]
        return found[0] if found else Owner(newest.cluster)

    async def _users(self, timeout: float | None, salt_of: str = "") -> Users:
        users: Users = await self._read(CTL_USERS, USER_QUERIES, QueryUsers(salt_of=salt_of), timeout)
        return users

    async def _query_quotas(self, timeout: float | None) -> list[QuotaStatus]:
        deadline = deadline_after(self._clock, timeout, self.timeout)
        if not (quotas := (await self._users(timeout)).quotas):
            return []
        newest = (await self._fetch_configuration(-1, deadline)).configuration
        loads = await ask_leaders(newest, self._clock, self._random, self._network, deadline)
        return statuses_of(quotas, loads, len(newest.members))

    async def _audit(self, first: int, count: int, timeout: float | None) -> Audited:
        query = QueryAudit(checked_integer("number", first), checked_integer("count", count))
        audited: Audited = await self._read(CTL_AUDIT, AUDIT_QUERIES, query, timeout)
        return audited

    async def _probe(self, endpoints: Iterable[str], timeout: float) -> dict[str, Iam | None]:
        servers = tuple(dict.fromkeys(checked_strings(endpoints, "the servers")))
        invalid = check_timeout(timeout)
        if invalid is not None:
            raise invalid
        if self._closed:
            raise closed_error()
        refusals: list[str] = []
        answers = await gather([self._identify(endpoint, timeout, refusals) for endpoint in servers])
        if refusals and len(refusals) == len(servers):
            raise NotAuthorized(refusals[0])
        return dict(zip(servers, answers, strict=True))

    async def _read(self, verb: str, codec: Codec[Any], query: QueryUsers | QueryAudit, timeout: float | None) -> Any:
        deadline = deadline_after(self._clock, timeout, self.timeout)
        await self._find_cluster(deadline)
        body = codec.encode(msgspec.structs.replace(query, cluster=self._cluster))
        answer, _ = await self._call(verb, body, deadline, is_write=False)
        return answer

    async def _call(self, verb: str, body: bytes, deadline: float, is_write: bool) -> tuple[Any, bool]:
        if self._closed:
            raise closed_error()
        return await self.leader_client.call(verb, body, deadline, is_write)

    def _identify(self, endpoint: str, timeout: float, refusals: list[str]) -> Deferred[Iam | None]:
        request = self._probes.add(self._network.call(endpoint, WHO, WHO_REQUEST.encode(Who()), timeout))

        def on_answer(result: bytes | Failure) -> Iam | None:
            if isinstance(result, Failure) and result.check(CallNotAuthorized):
                refusals.append(str(result.value))
            try:
                return None if isinstance(result, Failure) else IAM.decode(result)
            except Malformed:
                return None

        return request.addBoth(on_answer)


def record_restored_cluster(clerk: ControllerClerk, origin: str, timeout: float) -> Deferred[Configuration]:
    """Record that a backup of the cluster ``origin`` was restored into this cluster.

    Running Clerks of the original cluster can then switch to this one.
    """
    return clerk._change(lambda: RecordRestore(origin), timeout)


def reserve_revisions(clerk: ControllerClerk, revision: int, timeout: float) -> Deferred[Configuration]:
    """Record that a restore is about to raise revisions to this number (operations/admin/restore)."""
    return clerk._change(lambda: ReserveRevisions(revision), timeout)


async def query_group(clerk: ControllerClerk, num: int, gid: int, timeout: float) -> ConfigurationAnswer:
    """Return configuration ``num``, together with the controllers' information about the group ``gid``."""
    return await clerk._fetch_configuration(num, clerk._clock.seconds() + timeout, gid)


def exchange_shards(clerk: ControllerClerk, shards: Sequence[int], num: int, timeout: float) -> Deferred[Configuration]:
    """Swap the groups of two shards, if configuration ``num`` is still the newest."""
    return clerk._change(lambda: Exchange(shards[0], shards[1], num), timeout)


async def claim_of(clerk: ControllerClerk, member: GroupEntry, timeout: float) -> str:
    """Return the identity of the group that is registered as the owner of ``member``'s gid, or "" if none is.

    ``member`` can be a current group or a group that has left.
    """
    return (await query_group(clerk, member.joined, member.gid, timeout)).claimed_by


def abandon_group(clerk: ControllerClerk, member: GroupEntry, timeout: float) -> Deferred[Configuration]:
    """Give up on a group that is permanently lost (operations/admin/lost_groups)."""
    return clerk._change(lambda: Abandon(member.gid, member.joined), timeout)


async def find_user(clerk: ControllerClerk, name: str, timeout: float) -> User | None:
    """Return the user with this name, or None if there is no such user.

    The user's verifier contains only the salt and the cost.
    """
    return (await clerk._users(timeout, name if NAME_PATTERN.fullmatch(name) else "")).by_name.get(name)


async def group_loads(clerk: ControllerClerk, timeout: float) -> list[GroupLoad]:
    """Return the load of each group whose leader responds."""
    newest = await clerk.query(timeout=timeout)
    return await ask_leaders(newest, clerk._clock, clerk._random, clerk._network, clerk._clock.seconds() + timeout)


def rotate_secret(clerk: ControllerClerk, change: RotateSecret, timeout: float) -> Deferred[Configuration]:
    """Replace a user's password, with a grace period for the old one (operations/admin/passwords)."""
    return clerk._change(lambda: change, timeout)


def _encode(command: AdminCommand) -> bytes:
    try:
        return ADMINISTER.encode(command)
    except Malformed as error:
        raise BadRequest(f"this change cannot be sent: {error}") from None


def redirect(clerk: ControllerClerk, controllers: Sequence[str]) -> None:
    """Switch a client to other controllers and their cluster. This is for application tests."""
    clerk.leader_client.replace_endpoints(controllers)
    clerk._cluster, clerk._session = "", AdminSession(draw_nonce(clerk._random))


class AdminSession:
    """An administrator's session. Unlike a Clerk's session, it does not limit the number of changes in flight."""

    def __init__(self, nonce: bytes) -> None:
        self.nonce = nonce
        self.number = 0
        self._next = 1
        self._in_flight: set[int] = set()

    def begin(self) -> tuple[int, int]:
        """Return a new change's sequence number, and the lowest sequence number in flight."""
        sequence = self._next
        self._next += 1
        self._in_flight.add(sequence)
        return sequence, min(self._in_flight)

    def end(self, sequence: int) -> None:
        """Record that the change with this sequence number is no longer in flight."""
        self._in_flight.discard(sequence)
