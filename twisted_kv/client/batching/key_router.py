"""Sends each call of a Clerk to the group that serves its key, until the call is settled.

The shard table comes from a cached configuration, which is fetched again when a group answers that it does not serve a
shard. The router finds a moving shard by the rule in state_machine/shard_routes. If no
group serves a shard at the moment, its calls wait until their timeouts. Sessions and timeouts are in pending_calls,
batches in batcher.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList, ensureDeferred, fail
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv._version import mypyc_attr
from twisted_kv.client.batching.aborts import Aborts
from twisted_kv.client.batching.group_client import GroupClient
from twisted_kv.client.batching.load_shedding import QUEUE_CALLS_MIN
from twisted_kv.client.batching.pending_calls import (
    CONFIGURATION,
    READ_VERBS,
    Call,
    PendingCalls,
    Session,
    check_timeout,
    deadline_after,
    draw_nonce,
    unsettled,
)
from twisted_kv.client.batching.standby import StandbyConnections
from twisted_kv.client.routing.controller_list import ControllerList
from twisted_kv.client.routing.failed_attempts import (
    NotReached,
    closed_error,
    controller_failure_text,
    failure_text,
    outcome_unknown,
)
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.client.settings import ClientSettings
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, VALUE_BYTES_CEILING, VALUE_BYTES_DEFAULT
from twisted_kv.common.scheduling.backoff import UNSERVED_SHARD
from twisted_kv.common.scheduling.budget import poll_seconds
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.errors import KVError, Unavailable, by_name
from twisted_kv.interfaces import INetwork, Random
from twisted_kv.state_machine.abort_reasons import Abort
from twisted_kv.state_machine.commands import SCANS, ErrorOutcome, RangePage, ReadRange, WrongGroup
from twisted_kv.state_machine.configuration import Configuration, is_other_cluster, shard_of
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.operations import CHANGE_JOB, WRITE_BULK, check_key, validate_write
from twisted_kv.state_machine.shard_routes import Address, address_of, next_addresses, sources_to_ask
from twisted_kv.state_machine.transactions import TRANSACTION_VERBS
from twisted_kv.transport.protocol import KV_SCAN, ErrorAnswer
from twisted_kv.transport.stamps import SeenStamp

SOURCE_ANSWER_SECONDS: Final = 4.0
SOURCE_IN_VAIN_SECONDS: Final = 5.0
"""A source that serves none of the shards is not asked again for this long, unless the configuration changes."""
_COMPARED_KEYS_MAX: Final = 16
_NEVER_REACHED: Final = (
    "; the controllers answered, but no server of group {} did: check that the group is running, and that this client "
    "can reach the addresses that its servers advertise (one forwarded port is not enough for a cluster)"
)
_LIMIT_UNKNOWN: Final = f" in any cluster, and {VALUE_BYTES_DEFAULT} by default"

_log: Final = Logger(__name__)


@mypyc_attr(allow_interpreted_subclasses=True)
class KeyRouter:
    """The configuration, the sessions and the pending calls of one Clerk.

    Args:
        controllers, clock, random, network, caller, own_cluster: as for the Clerk.
        default_timeout: returns the timeout, in seconds, for calls that do not specify one.

    Attributes:
        cluster: the ID of the controllers' cluster, or "" until it is known.
        follows_any_cluster: whether to continue with an unrelated cluster that has replaced this one.
        value_bytes_max: the cluster's value size limit, or the highest possible limit until that is known.
    """

    def __init__(
        self,
        controllers: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        caller: str,
        own_cluster: Callable[[], str],
        default_timeout: Callable[[], float],
        settings: ClientSettings,
    ) -> None:
        self.settings = settings
        self.caller = caller
        self.cluster = ""
        self._own_cluster = own_cluster
        self.follows_any_cluster = False
        self.default_timeout = default_timeout
        self.clock = clock
        self.random = random
        self.network = network
        self._search = ControllerList(
            controllers, clock, random, network, self._servers, lambda: self.cluster, self._apply_configuration
        )
        self._controllers = self._search.controllers
        self.calls = PendingCalls(clock, self._explain_timeout)
        self.aborts = Aborts(random)
        self.seen = SeenStamp()
        self._configuration: Configuration | None = None
        self.value_bytes_max = VALUE_BYTES_CEILING
        self._groups: dict[Address, GroupClient] = {}
        self._stopped_groups: list[GroupClient] = []
        self._group_of_shard: list[GroupClient | None] = []
        self._all_leaders: tuple[list[GroupClient | None], Mapping[LeaderClient, tuple[int, ...]]] = ([], {})
        self._sessions: dict[int, Session] = {}
        self._nonce = draw_nonce(self.random)
        self._waiting: list[Call] = []
        self._retry_timer = Timer(clock)
        self._standby = StandbyConnections(clock, random, network)
        self._vote_failure = ""
        self._newest_num_seen = 0
        self._queried_num = 0
        self._refresh_requested = False
        self._refreshing = False
        # (Configuration number, source, shard) while the source of that shard is being asked, or is in its backoff.
        self._asked_shards: set[tuple[int, Address, int]] = set()
        self.is_closed = False
        self.takes_calls = True  # False while the Clerk is closing: ``begin`` accepts only lease and job calls

    def end_calls(self) -> None:
        """Fail all pending calls and reject new ones. Only lease changes that have already started continue."""
        self.is_closed = True
        self.calls.end_all(but=CHANGE_LEASE)

    def close(self) -> None:
        """Close the sessions and end all requests. Call ``end_calls`` first."""
        for group, sessions in self._by_group(self._sessions.values()).items():
            group.close_sessions(sessions, self.caller, self.cluster)
        self.calls.close()
        self._retry_timer.stop()
        for group in [*self._groups.values(), *self._stopped_groups]:
            group.close()
        self._search.close()

    def close_idle_sessions(self) -> Deferred[Any]:
        """Close the idle sessions when a program exits. The Clerk remains usable."""
        by_group = self._by_group([] if self.is_closed else self._drop_idle_sessions(inf))
        return DeferredList([group.end_sessions(some, self.caller, self.cluster) for group, some in by_group.items()])

    def _by_group(self, sessions: Iterable[Session]) -> dict[GroupClient, list[Session]]:
        """Return the open sessions among ``sessions``, by group."""
        by_group: dict[GroupClient, list[Session]] = {}
        for session in sessions:
            group = self._group_of_shard[session.shard] if session.shard < len(self._group_of_shard) else None
            if group is not None and session.number:
                by_group.setdefault(group, []).append(session)
        return by_group

    # Arguments from the program are typed ``Any``, because compiled code would raise TypeError for a wrong type.
    def begin(self, verb: str, key: Any, value: Any, default: Any, timeout: Any, weight: int = 0) -> Deferred[Any]:
        """Start a call on one key. ``weight`` is added to its size in bytes when batches are formed."""
        if timeout is None:
            timeout = self.default_timeout()
        refused = self._check(verb, key, value)
        if refused is not None:
            limit_known = self._configuration is not None or refused.error != "ValueTooLarge"
            return fail(by_name(refused.error, refused.text + ("" if limit_known else _LIMIT_UNKNOWN)))
        invalid = check_timeout(timeout)
        if invalid is not None:
            return fail(invalid)
        if self.is_closed or not (self.takes_calls or verb in (CHANGE_LEASE, CHANGE_JOB)):
            return fail(closed_error())
        # Convert subclasses of str and bytes, such as enumerations, to the base type, which is all that can be sent.
        key = str.__str__(key)
        if isinstance(value, str):
            value = str.__str__(value)
        elif value is not None:
            value = bytes(memoryview(value))
        call = self.calls.begin(verb, key, value, default, float(timeout))
        call.size += weight
        self.route(call)
        return call.deferred

    def change_lease(self, key: str, change: LeaseChange, timeout: float | None = None) -> Deferred[int | bool | None]:
        """Grant, renew or revoke a lease in the shard of a key."""
        return self.begin(CHANGE_LEASE, key, LEASE_CHANGES.encode(change), None, timeout)

    def deadline_after(self, timeout: Any) -> float:
        """Return the deadline of a call with this timeout. Raise an error if the timeout is invalid."""
        return deadline_after(self.clock, timeout, self.default_timeout())

    # For requests that are sent without a batch.

    def leader_of(self, shard: int) -> LeaderClient | None:
        """Return the client of the group that probably serves a shard."""
        self._search.query_regularly()
        group = self._group_of_shard[shard] if shard < len(self._group_of_shard) else None
        return None if group is None else group.leader

    def gid_of(self, key: str) -> int:
        """Return the group to which a call on a key would go; 0 if there is none."""
        group = self._group_of_shard[shard_of(key, len(self._group_of_shard))] if self._group_of_shard else None
        return 0 if group is None else group.gid

    def least_busy(self, key: str, keys: Collection[str]) -> str:
        """Return ``key``, unless a long queue of writes waits for its group. Then choose the key with the shortest."""
        if self._waiting_writes(key) < QUEUE_CALLS_MIN or len(keys) > _COMPARED_KEYS_MAX:
            return key
        return min(sorted(keys), key=self._waiting_writes)

    def _waiting_writes(self, key: str) -> int:
        group = self._group_of_shard[shard_of(key, len(self._group_of_shard))]
        return 0 if group is None else group.waiting_writes

    def leaders_of(self, shards: Collection[int]) -> Mapping[LeaderClient, tuple[int, ...]]:
        """Return the shards, in ascending order, by the client of the group that probably serves them."""
        if len(shards) < len(self._group_of_shard):
            return self._group_by_leader(shards)
        # Most scans read all shards. Comparing the lists is much faster than grouping the shards.
        if self._all_leaders[0] != self._group_of_shard:
            self._all_leaders = ([*self._group_of_shard], self._group_by_leader(shards))
        return self._all_leaders[1]

    def _group_by_leader(self, shards: Iterable[int]) -> Mapping[LeaderClient, tuple[int, ...]]:
        leaders: dict[LeaderClient, list[int]] = {}
        for shard in sorted(shards):
            leader = self.leader_of(shard)
            if leader is not None:
                leaders.setdefault(leader, []).append(shard)
        return {leader: tuple(some) for leader, some in leaders.items()}

    @property
    def known_shards(self) -> int:
        """The number of shards of the cluster; 0 before the first configuration."""
        return len(self._group_of_shard)

    async def count_shards(self, deadline: float) -> int:
        """Return the number of shards of the cluster."""
        configuration = self._configuration
        if configuration is None:
            if self.is_closed:
                raise closed_error()
            # Callers share one query for the first configuration, so their requests to the groups are sent together.
            call = self.calls.begin(CONFIGURATION, "", None, None, deadline - self.clock.seconds())
            self.retry_later(call)
            configuration = await call.deferred
        return len(configuration.shards)

    async def find_again(self, shards: Iterable[int], deadline: float, retries: int = 0) -> None:
        """Back off, then ask the controllers which groups serve these shards.

        If the owner does not have a shard yet, it is usually still being copied, so its source is asked meanwhile.
        """
        if self.is_closed:
            raise closed_error()
        tried = {shard: self._group_of_shard[shard] for shard in shards if shard < self.known_shards}
        self._ask_sources({shard for shard, group in tried.items() if group and group.gid == self._owners[shard]})
        cluster = self.cluster
        await self._back_off(retries, deadline)
        await self.fetch_configuration(deadline)
        if cluster in ("", self.cluster):  # another cluster can have fewer shards
            self._reset_routes([shard for shard, group in tried.items() if self._group_of_shard[shard] is group])

    async def _back_off(self, retries: int, deadline: float) -> None:
        await self._controllers.sleep(
            min(UNSERVED_SHARD.delay(retries, self.random), poll_seconds(deadline - self.clock.seconds()))
        )

    async def pause(self, seconds: float) -> None:
        """Wait for some seconds. Raises Closed when the Clerk is closed."""
        await self._controllers.sleep(0 if self.is_closed else seconds)
        if self.is_closed:
            raise closed_error()

    def pause_up_to(self, seconds: float) -> Deferred[None]:
        """Wait for a random time, or until ``close``."""
        return ensureDeferred(self._controllers.sleep(seconds * self.random.random()))

    def _check(self, verb: str, key: Any, value: Any) -> ErrorOutcome | None:
        if verb in TRANSACTION_VERBS or verb in (CHANGE_LEASE, CHANGE_JOB, WRITE_BULK):  # checked when it was encoded
            return None
        return check_key(key) if verb in READ_VERBS else validate_write(verb, key, value, self.value_bytes_max)

    async def fetch_configuration(self, deadline: float) -> Configuration:
        """Return the newest configuration, from the controllers."""
        answer = await self._query(deadline)
        if isinstance(answer, ConfigurationAnswer):
            return answer.configuration
        if isinstance(answer, ErrorAnswer):
            raise by_name(answer.error, answer.text)
        if self.is_closed:
            raise closed_error()
        other = self._describe_other_cluster()
        raise self._controllers.last_error(NotReached(other) if other else answer, maybe_executed=False)

    # Called by the batchers (IRouter in batcher.py).

    def route(self, call: Call) -> None:
        """Queue the call for the group that serves its key, or keep it until there is one."""
        if call.is_withdrawn and not call.is_outcome_unknown:
            call.withdraw()
            return
        if self._configuration is None:
            self.retry_later(call)
            return
        self._search.query_regularly()
        call.shard = shard_of(call.key, len(self._group_of_shard))
        group = self._group_of_shard[call.shard]
        if group is not None:
            group.submit(call)
            return
        call.last_failure = f"no group serves shard {call.shard} in configuration {self._configuration.num}"
        self.retry_later(call)

    def on_wrong_group(self, call: Call, leader: LeaderClient, answer: WrongGroup) -> None:
        """Send the call to the next group that may serve its shard. Back off before it returns to the owner."""
        configuration, shard = self._configuration, call.shard
        assert configuration is not None
        call.last_failure, call.retry_after = f"group {leader.gid} does not serve shard {shard}", None
        self._newest_num_seen = max(self._newest_num_seen, answer.num)
        asked = next((address for address, group in self._groups.items() if group.leader is leader), None)
        found = [] if self._is_outdated else next_addresses(configuration, shard, asked, answer)
        owner = self._client_of(configuration.shards[shard])
        self._group_of_shard[shard] = min([self._client_at(each) for each in found], key=_is_failing, default=owner)
        has_arrived = owner is not None and owner.leader is not leader and not (call.redirected or self._is_outdated)
        if found or has_arrived:
            call.redirected = True
            self.route(call)
        else:
            self.retry_later(call)

    def retry_later(self, call: Call) -> None:
        """Retry the call after the controllers' next answer, or after a delay if they are slow."""
        call.redirected = False
        call.waits += 1
        self._waiting.append(call)
        if self._configuration is not None and not self._retry_timer.is_running:
            self._retry_timer.start(UNSERVED_SHARD.longest, self._retry_waiting, None)
        self._refresh()

    def write_seconds(self, key: str) -> float:
        """Return how long a write to a key's group takes, or 0 if there is no estimate.

        Without a recent write to that group, this is the time of its last read, or of the slowest write to another.
        A Clerk that has long waited for an overloaded key has neither, and uses part of its old estimate. With 0, it
        would get the key when it has no time left to use it. With all of it, one slow write could make it starve.
        """
        shards = self._group_of_shard
        group = shards[shard_of(key, len(shards))] if shards else None
        if group is not None and (seconds := group.writes.request_time.seconds or group.reads.request_time.seconds):
            return seconds
        elsewhere = max([each.writes.request_time.seconds for each in self._groups.values()], default=0.0)
        return elsewhere or (0.0 if group is None else group.writes.request_time.aged_seconds)

    def on_aborted(self, call: Call, abort: Abort, write_seconds: float) -> None:
        delay = self.aborts.prepare_retry(call, abort, self.clock.seconds(), write_seconds)
        if delay:
            pause = self._controllers.sleep(delay)
            ensureDeferred(pause).addCallback(lambda _: None if call.settled else self.route(call))
        elif delay is not None:
            self.route(call)

    def session_of(self, shard: int) -> Session:
        session, now = self._sessions.get(shard), self.clock.seconds()
        if session is not None and now - session.used_at > self.settings.session_idle_seconds and session.is_idle:
            self._drop_idle_sessions(now - self.settings.session_idle_seconds / 2)
            session = None
        if session is not None and session.is_stalled:
            # Pending calls keep the old session until they end. The nonce must change, or the servers would return the
            # old session's number.
            self._nonce = draw_nonce(self.random)
            session.retire(self._close_retired)
            session = None
        if session is None:
            session = self._sessions[shard] = Session(shard, self._nonce, self.route)
        session.used_at = now
        return session

    def _drop_idle_sessions(self, used_before: float) -> list[Session]:
        """Forget and return the idle sessions last used before this time. The next write opens a new session."""
        idle = [session for session in self._sessions.values() if session.is_idle and session.used_at < used_before]
        for session in idle:
            del self._sessions[session.shard]
        self._nonce = draw_nonce(self.random)
        return idle

    def _close_retired(self, session: Session) -> None:
        for group in self._by_group([session]):
            group.close_sessions([session], self.caller, self.cluster)

    def unopened_sessions(self, gid: int, count: int) -> list[Session]:
        group = self._client_of(gid)
        unopened: list[Session] = []
        for shard, owner in enumerate(self._group_of_shard):
            if len(unopened) >= count:
                break
            if owner is not None and owner is group:
                session = self._sessions.get(shard) or self.session_of(shard)
                if not (session.number or session.opening):
                    unopened.append(session)
        return unopened

    def on_session_lost(self, session: Session) -> None:
        """Forget the session; the next write to its shard opens another one.

        The nonce must change, or the servers would return the number of the old session.
        """
        if self._sessions.get(session.shard) is session:
            _log.info(
                "The servers no longer know the session of shard {shard}",
                event="session_forgotten",
                shard=session.shard,
            )
            del self._sessions[session.shard]
            self._nonce = draw_nonce(self.random)
            for call in unsettled(session.take_waiting()):
                self.route(call)

    # Configuration.

    def _on_group_failing(self) -> None:
        """Handle a group with no reachable leader. It may have new servers, or other groups may serve its shards."""
        for group in [*self._groups.values(), *self._stopped_groups]:
            if group.has_lost_shards and _is_failing(group):
                self._reroute(group)
        self._refresh_requested = True
        self._refresh()
        self._ask_sources(self._shards_of_failing())

    def _explain_timeout(self, call: Call) -> str:
        if other := self._describe_other_cluster():
            return other
        if self._configuration is None:
            failure = NotReached(self._vote_failure) if self._vote_failure else self._controllers.monitor.failure
            return controller_failure_text(failure)
        group = self._group_of_shard[call.shard] if call.shard < len(self._group_of_shard) else None
        if group is None or group.leader.monitor.route is not None:
            return ""
        monitor = group.leader.monitor
        is_hidden = monitor.heard_at == -inf and all(server.is_down for server in monitor.servers)
        reason = failure_text(monitor.failure)
        return reason + _NEVER_REACHED.format(group.gid) if is_hidden else f"no leader of group {group.gid}: {reason}"

    def on_servers_unchanged(self) -> None:
        self._search.on_servers_unchanged()
        self._standby.keep(self._groups.values())

    def on_servers_changed(self) -> None:
        self._search.on_servers_changed()

    def _servers(self) -> Iterator[str]:
        """Yield the endpoints of all servers of the groups."""
        for group in self._groups.values():
            yield from group.leader.endpoints

    def _describe_other_cluster(self) -> str:
        """Return an error message if all controllers now belong to another cluster, or "" otherwise."""
        other = self._controllers.foreign_cluster
        if not is_other_cluster(self.cluster, other) or self.cluster == self._own_cluster():
            return ""
        return (
            f"the controllers now belong to cluster {other}, and this Clerk uses cluster {self.cluster}: start them "
            "with their own directories, or restore a backup. To use the other cluster, restart this program, or make "
            "its Clerk with follow_any_cluster=True"
        )

    @property
    def _is_outdated(self) -> bool:
        """Whether a group has reported a newer configuration, for which the controllers have not yet been asked."""
        return self._configuration is None or max(self._configuration.num, self._queried_num) < self._newest_num_seen

    def _refresh(self) -> None:
        if not self._refreshing and not self.is_closed:
            self._refreshing = True
            ensureDeferred(self._refresh_while_waiting()).addErrback(self._on_refresh_failed)

    def _on_refresh_failed(self, failure: Failure) -> None:
        self._refreshing = False
        _log.failure("Bug: the search for a configuration failed", failure, event="configuration_search_failed")

    async def _refresh_while_waiting(self) -> None:
        """Query the controllers while calls wait, and retry those calls after each answer."""
        answer = None
        while not self.is_closed and (self._refresh_requested or any(not call.settled for call in self._waiting)):
            if (isinstance(answer, ErrorAnswer) or not self._is_outdated) and not self._refresh_requested:
                await self._back_off(min([call.waits for call in self._waiting]) - 1, inf)
            self._search.queried_at, newest_seen = self.clock.seconds(), self._newest_num_seen
            answer = await self._query(self.clock.seconds() + CALL_TIMEOUT_SECONDS)
            refresh, self._refresh_requested = self._refresh_requested, False
            if isinstance(answer, ConfigurationAnswer):
                self._queried_num = newest_seen
                if refresh:  # a group that another group had named may be gone
                    self._reset_routes(range(self.known_shards))
            self._retry_waiting(answer)
        self._waiting.clear()
        self._retry_timer.stop()
        self._refreshing = False

    def _retry_waiting(self, answer: Any) -> None:
        """Route the waiting calls. Without any configuration they wait until their timeouts."""
        self._retry_timer.stop()
        waiting, self._waiting = self._waiting, []
        for call in unsettled(waiting):
            if call.verb == CONFIGURATION and self._configuration is not None:
                call.succeed(self._configuration)
            elif self._configuration is not None:
                self.route(call)
            elif isinstance(answer, ErrorAnswer):
                call.fail(by_name(answer.error, answer.text))
            else:
                self._waiting.append(call)

    async def _query(self, deadline: float) -> Any:
        """Fetch and apply the newest configuration. Return the last answer."""
        retries = 0
        while True:
            answer = await self._ask_for_newest(deadline)
            if isinstance(answer, ConfigurationAnswer):
                self._apply_configuration(answer)
            if isinstance(answer, ConfigurationAnswer | ErrorAnswer):
                return answer
            self._follow_cluster()
            if self._vote_failure:
                await self._back_off(retries, deadline)
                retries += 1
            if self.is_closed or not self._controllers.can_retry(deadline):
                return answer
            await self._controllers.sleep(self._controllers.retry_delay())

    async def _ask_for_newest(self, deadline: float) -> Any:
        self.cluster = self.cluster or self._own_cluster()
        # The vote follows the wait: otherwise the first server to start would be trusted without one.
        if not self.cluster and await self._controllers.wait_for_route(deadline - self.clock.seconds()):
            try:
                self.cluster = await self._controllers.find_cluster(deadline) or self.cluster
            except Unavailable as undecided:
                self._vote_failure = undecided.text
                return NotReached(undecided.text)
        self._vote_failure = ""
        return await self._search.ask_for_newest(deadline - self.clock.seconds())

    def _follow_cluster(self) -> bool:
        """Switch to a cluster that has replaced this one at all controllers, if allowed. Return whether it switched."""
        other = self._controllers.foreign_cluster
        if not self._describe_other_cluster() or not (self.follows_any_cluster or other == self._controllers.successor):
            return False
        text = "The controllers now belong to cluster {now}, not to {before}: continuing with the other cluster"
        _log.warn(text, event="cluster_changed", now=other, before=self.cluster)
        self._forget_cluster()
        return True

    def redirect(self, controllers: Sequence[str]) -> None:
        """Use other controllers from now on, and their cluster. For tests."""
        if not self.is_closed:
            self._controllers.replace_endpoints(controllers)
            self._forget_cluster()

    def _forget_cluster(self) -> None:
        """Forget the configuration and all sessions, whose numbers could belong to other clients in another cluster."""
        self.cluster, self._configuration = "", None
        self._newest_num_seen = self._queried_num = 0
        self.seen = SeenStamp()
        queued = [call for group in self._groups.values() for call in group.stop()]
        stopped = [*self._groups.values()]
        self._groups, self._group_of_shard = {}, []
        queued += [call for session in self._sessions.values() for call in session.take_waiting()]
        self._sessions, self._nonce = {}, draw_nonce(self.random)
        for call in unsettled([*self.calls.pending.waiting]):
            if call.sequence and (call.in_flight or call.maybe_executed):
                call.fail(outcome_unknown("another cluster has replaced this one"))
            elif call.sequence:
                call.clear_ids()
        for call in unsettled(queued):
            self.retry_later(call)
        for group in stopped:
            self._retire(group)

    def _apply_configuration(self, answer: ConfigurationAnswer) -> None:
        """Apply a configuration if it is newer, and pass on the hints at the groups' leaders."""
        configuration, current = answer.configuration, self._configuration
        self.cluster = self.cluster or answer.cluster
        if not self.is_closed and (current is None or configuration.num > current.num):
            self._adopt(configuration)
        if not self.is_closed and self._configuration is not None and self._configuration.num == configuration.num:
            for gid, index in answer.leaders:
                if (group := self._groups.get((gid, configuration.groups.get(gid, ())))) is not None:
                    group.leader.use_hint(index)

    def _adopt(self, configuration: Configuration) -> None:
        """Switch to a configuration, and route the calls queued for groups that it no longer contains."""
        _log.info("Configuration {num}", event="configuration_known", num=configuration.num)
        self._configuration = configuration
        self.value_bytes_max = configuration.value_bytes_max
        listed = {(member.gid, member.endpoints) for member in configuration.members + configuration.former}
        stopped = [self._groups.pop(address) for address in [*self._groups] if address not in listed]
        queued = [call for group in stopped for call in group.stop()]
        clients = {gid: self._client_of(gid) for gid in dict.fromkeys(configuration.shards)}
        self._set_routes([clients[gid] for gid in configuration.shards])
        for call in unsettled(queued):
            self.route(call)
        for group in stopped:
            self._retire(group)
        self._ask_sources(self._shards_of_failing())

    def _retire(self, group: GroupClient) -> None:
        """Keep the client of a group whose servers have changed until its requests have ended."""
        self._stopped_groups = [each for each in (*self._stopped_groups, group) if not each.leader.idle]
        group.has_lost_shards = group.leader.is_retired = True
        if not group.leader.monitor.is_confirmed:
            self._reroute(group)

    def _set_routes(self, routes: list[GroupClient | None]) -> None:
        """Replace the group of each shard, and reroute the calls that wait for a group that has lost a shard."""
        before, self._group_of_shard = self._group_of_shard, routes
        for group in dict.fromkeys([old for old, new in zip(before, routes, strict=False) if old is not new]):
            if group is not None:
                group.has_lost_shards = True
                if not group.leader.monitor.is_confirmed:
                    self._reroute(group)

    def _reroute(self, group: GroupClient) -> None:
        group.has_lost_shards = False
        for call in unsettled(group.take_queued()):
            self.route(call)
        group.leader.interrupt("the shards of the group have changed")

    def _reset_routes(self, shards: Iterable[int]) -> None:
        """Route shards to their owners again. A shard stays with a responsive source while its owner is failing."""
        has_stayed, routes = False, [*self._group_of_shard]
        for shard in shards:
            assert self._configuration is not None
            owner, present = self._client_of(self._configuration.shards[shard]), self._group_of_shard[shard]
            source = self._configuration.sources[shard]
            if _is_failing(owner) and present and source and present.gid == source.gid and not _is_failing(present):
                has_stayed = True
            else:
                routes[shard] = owner
        self._set_routes(routes)
        if has_stayed:
            self._ask_sources(self._shards_of_failing())

    def _ask_sources(self, shards: Collection[int]) -> None:
        """Find out which of these shards are still served by their sources."""
        if (configuration := self._configuration) is not None and not self.is_closed:
            for address, given in sources_to_ask(configuration, shards).items():
                ensureDeferred(self._ask_source(configuration, address, given))

    @property
    def _owners(self) -> Sequence[int]:
        return () if self._configuration is None else self._configuration.shards

    def _shards_of_failing(self) -> set[int]:
        failing = {group.gid for group in self._groups.values() if _is_failing(group)}
        return {shard for shard, gid in enumerate(self._owners) if gid in failing}

    async def _ask_source(self, configuration: Configuration, address: Address, shards: Sequence[int]) -> None:
        """Route each shard to the source if that still serves it, and otherwise back to its owner."""
        if not (asked := {(configuration.num, address, shard) for shard in shards} - self._asked_shards):
            return
        self._asked_shards |= asked
        source, shards = self._client_at(address), sorted([shard for _, _, shard in asked])
        try:
            served = await self._served_by(source, shards)
            if configuration is self._configuration and not self.is_closed:
                routes = [*self._group_of_shard]
                for shard in shards:
                    if shard in served or routes[shard] is source:
                        routes[shard] = source if shard in served else self._client_of(configuration.shards[shard])
                self._set_routes(routes)
                if not served:
                    await self._controllers.sleep(SOURCE_IN_VAIN_SECONDS)
        finally:
            self._asked_shards -= asked

    async def _served_by(self, group: GroupClient, shards: Sequence[int]) -> set[int]:
        """Return which of the shards a group serves. While it holds one for long work, it is assumed to serve all."""
        no_keys = SCANS.encode(ReadRange(tuple(shards), "", "", False, 1, 1, "keys", self.caller, self.cluster))
        with suppress(KVError):
            page, _ = await group.leader.call(KV_SCAN, no_keys, self.clock.seconds() + SOURCE_ANSWER_SECONDS, False)
            if isinstance(page, RangePage):
                return {*shards}.difference(() if page.is_locked else page.missing)
        return set()

    def _client_of(self, gid: int) -> GroupClient | None:
        """Return the client of the newest group with this gid, which may have left; None if the gid is unknown."""
        assert self._configuration is not None
        address = address_of(self._configuration, gid)
        return None if address is None else self._client_at(address)

    def _client_at(self, address: Address) -> GroupClient:
        if address not in self._groups:
            gid, endpoints = address
            leader = LeaderClient(
                endpoints, self.clock, self.random, self.network, self._on_group_failing, gid, seen=self.seen
            )
            self._groups[address] = GroupClient(self, gid, leader, self.clock)
        return self._groups[address]


def _is_failing(group: GroupClient | None) -> bool:
    return group is not None and group.leader.monitor.is_failing
