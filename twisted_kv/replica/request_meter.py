"""Measures the client requests of a group member: latency, errors, slow calls, and the load by user and key.

The time includes queues, the disk and replication, but not the network to the client. A request is decoded again only
if it is sampled, is slow, or has a call that needs several attempts.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import KIB
from twisted_kv.errors import by_name
from twisted_kv.replica.handlers.base import Observer
from twisted_kv.replica.load_sampler import LoadSampler
from twisted_kv.replica.request_contents import (
    KEYS_MAX,
    KINDS,
    RequestContents,
    contents_of,
    is_transaction,
    keys_in,
    shards_in,
    shortened,
)
from twisted_kv.replica.slow_requests import SHARDS_SHOWN_MAX, SLOW_SECONDS, Cause, SlowRequests, TimedCall
from twisted_kv.replica.stats import REQUEST_SECONDS, Stats
from twisted_kv.replica.tasks.voting import Voted
from twisted_kv.replica.waiting_calls import WaitingCalls, first_cause
from twisted_kv.state_machine.commands import (
    LOCKED,
    Done,
    ErrorOutcome,
    Expired,
    Outcome,
    RangePage,
    Read,
    Undecided,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import ABORTED
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.footprints import Access, Footprint
from twisted_kv.transport.protocol import (
    KV_OPEN,
    KV_READ,
    KV_WAIT,
    KV_WRITE,
    Busy,
    ErrorAnswer,
    NotLeading,
    Outcomes,
    Unsettled,
    WrongCluster,
    WrongServer,
)

SEARCHED_BYTES_MAX: Final = 64 * KIB
"""Only the start of a write is searched for retried calls. A client sends those first."""
_RETRIED: Final[dict[str | None, Cause]] = {
    "Overloaded": "overload",
    "LeaderChanged": "election",
    ABORTED: "group",
}
_NOT_EXECUTED: Final = frozenset({Busy, ErrorAnswer, Unsettled, Failure})
_REDIRECTIONS: Final = frozenset({NotLeading, WrongCluster, WrongServer})


class RequestMeter:
    """The measurements of one member. Latencies and errors are counted in ``stats``."""

    def __init__(self, clock: IReactorTime, gid: int, machine: GroupMachine, stats: Stats) -> None:
        self._seconds: Callable[[], float] = clock.seconds
        self._gid = gid
        self._machine = machine
        self._stats = stats
        self._read_counts = stats.latencies["read"].counts
        self._sampler = LoadSampler()
        self._slow = SlowRequests()
        self._waiting = WaitingCalls(self._shards, self._key_of, self._on_ended)
        # The time and the vote of the last slow transaction whose request had not been answered yet.
        self._held_vote: tuple[float, tuple[int, str | None]] | None = None

    def observer(self, verb: str) -> Observer | None:
        """Return the function that measures a verb's requests, or None if they are not measured."""
        if verb not in (KV_READ, KV_WRITE):
            return partial(self._observe, verb) if verb in KINDS or verb == KV_WAIT else None
        seconds, sampler, latency = self._seconds, self._sampler, self._stats.latencies[KINDS[verb]]
        expected = self._waiting.expected if verb == KV_WRITE else {}

        def observe(answer: Any, body: bytes, began: float) -> None:
            """Measure a request as ``_observe`` does, with a fast path for quick, successful, unsampled requests."""
            now = seconds()
            took = now - began
            if type(answer) is Outcomes and took < SLOW_SECONDS and now < sampler.until and not expected:
                for outcome in answer.outcomes:
                    if type(outcome) is not Done:
                        break
                else:
                    count = len(answer.outcomes)
                    if count <= sampler.skip:
                        sampler.skip -= count
                        latency.counts[bisect_left(REQUEST_SECONDS, took)] += count
                        latency.sum += took * count
                        return
            self._observe(verb, answer, body, began)

        return observe

    def on_read_at_once(self, query: Read, outcomes: Sequence[Outcome]) -> None:
        """Count a read by a listener in this process, which involves no request and no waiting."""
        sampler, count = self._sampler, len(outcomes)
        self._read_counts[0] += count
        if count <= sampler.skip and self._seconds() < sampler.until:
            sampler.skip -= count
        else:
            sampler.add(partial(RequestContents, "read", query.caller, query.keys), 0, outcomes, self._seconds())

    def on_voted(self, voted: Voted) -> None:
        """Record which group and key a cross-group transaction waited for during its vote.

        The transaction's client may already have the result, or may have gone.
        """
        user, now = shortened(voted.caller), self._seconds()
        id_, vote = (user, voted.id), (voted.gid, voted.locked_key and shortened(voted.locked_key))
        if voted.is_held:
            self._held_vote = now, vote
        elif (call := self._waiting.find(id_) or self._slow.find(id_)) is not None:
            if voted.locked_key or call.vote is None:  # an uncontended retry does not explain the delay
                call.vote = vote
        elif self._slow.accepts(voted.seconds, now):
            began, shards = now - voted.seconds, voted.id[:1]
            self._slow.add(TimedCall(id_, "write", user, began, now, "group", None, shards, 1, True, vote=vote))

    def slow_calls(self, unix_time: float) -> list[dict[str, Any]]:
        """Return the recent slow calls, oldest first. They contain the names of users and keys."""
        now = self._seconds()
        self._waiting.expire(now)
        return [call.to_plain(unix_time - now) for call in self._slow.recent(self._waiting.calls.values())]

    def busiest(self) -> dict[str, list[dict[str, Any]]]:
        """Return the busiest users and keys with their rates, under ``users`` and ``hot_keys``."""
        return self._sampler.report(self._seconds(), self._shards())

    def _observe(self, verb: str, answer: Any, body: bytes, began: float) -> None:
        if type(answer) in _REDIRECTIONS:
            return
        now = self._seconds()
        self._waiting.expire(now)
        # The refusal of a whole request is treated as the outcome of its first call.
        outcomes: Sequence[Any] = answer.outcomes if type(answer) is Outcomes else (answer,)
        if type(answer) is RangePage and answer.is_locked:
            outcomes = (LOCKED,)
        has_earlier = verb == KV_WAIT or (verb == KV_WRITE and self._is_expected(body))
        is_linked, error = has_earlier, None
        for outcome in outcomes:
            if type(outcome) is not Done:
                if name := _error_of(outcome):
                    error = name
                    self._stats.errors[name] = self._stats.errors.get(name, 0) + 1
                is_linked = is_linked or type(outcome) in (WrongGroup, Undecided) or name in _RETRIED
        if type(answer) is ErrorAnswer and verb != KV_WAIT and now - began < SLOW_SECONDS:
            return
        with suppress(Malformed):
            if verb not in (KV_WAIT, KV_OPEN) and type(answer) not in _NOT_EXECUTED:
                self._sampler.add(partial(contents_of, verb, body), len(body), outcomes, now)
            single = self._link(verb, body, outcomes, began, now, has_earlier) if is_linked else range(len(outcomes))
            if single and verb != KV_WAIT:
                self._stats.latencies[KINDS[verb]].observe(now - began, len(single))
                if self._slow.accepts(now - began, now):
                    self._add_batch(contents_of(verb, body), single, began, now, error)

    def _is_expected(self, body: bytes) -> bool:
        markers = self._waiting.expected.values()
        return bool(markers) and any(body.find(marker, 0, SEARCHED_BYTES_MAX) >= 0 for marker in markers)

    def _link(
        self, verb: str, body: bytes, outcomes: Sequence[Any], began: float, now: float, has_earlier: bool
    ) -> Sequence[int]:
        """Record each call in a request as an attempt, linking it to earlier attempts of the same call.

        Return the indexes of the calls that finished in a single attempt. Without ``has_earlier``, no write in the
        request is expected as a retry.
        """
        request, single, has_retry = contents_of(verb, body), [], False
        for index, (call, outcome) in enumerate(zip(request.calls, outcomes, strict=False)):
            if type(outcome) is Done and verb == KV_WRITE and not has_earlier:
                single.append(index)
                continue
            error = None if type(outcome) is Done else _error_of(outcome)
            cause = "group" if type(outcome) is Undecided else _RETRIED.get(error)
            if type(outcome) is WrongGroup:
                cause = "lock" if outcome.is_locked else "move"
                if cause == "move" and (has_retry or request.kind != "write" or not self._is_own(call)):
                    continue
            if cause not in (None, "lock", "group"):
                if has_retry:  # one call represents all calls that are retried together
                    continue
                has_retry, cause = True, cause if request.kind == "write" else None
            if not self._waiting.add_attempt(request, call, verb == KV_WAIT, began, now, cause, error):
                single.append(index)
        return single

    def _add_batch(
        self, request: RequestContents, indexes: Sequence[int], began: float, now: float, error: str | None
    ) -> None:
        calls = [request.calls[index] for index in indexes[:KEYS_MAX] if index < len(request.calls)]
        cause = _RETRIED.get(error) or first_cause(request.kind)
        batch = TimedCall(None, request.kind, shortened(request.caller), began, now, cause, error=error)
        batch.key, batch.operations = self._key_of(calls[0]) if calls else None, len(indexes)
        batch.shards = sorted({shard for call in calls for shard in shards_in(call, self._shards())})[:SHARDS_SHOWN_MAX]
        batch.is_transaction = len(calls) == 1 and is_transaction(calls[0])
        if self._held_vote is not None and now - self._held_vote[0] < SLOW_SECONDS and any(map(is_transaction, calls)):
            batch.cause, batch.vote = "group", self._held_vote[1]
        self._slow.add(batch)

    def _on_ended(self, call: TimedCall) -> None:
        self._stats.latencies[call.kind].observe(call.seconds)
        self._slow.add(call)

    def _key_of(self, call: Any) -> str | None:
        """Return the key that most likely delays a call: its most frequently used key, preferring locked keys."""
        keys, _ = keys_in(call)
        if len(keys) > 1:
            return shortened(max(keys, key=lambda key: (self._is_locked(key), self._sampler.heat(key))))
        return next(map(shortened, keys), None)

    def _is_locked(self, key: str) -> bool:
        return self._machine.cross_shard.is_locked(
            Access.exclusive(Footprint((key,))), (shard_of(key, self._shards()),)
        )

    def _is_own(self, call: Any) -> bool:
        """Return whether a write's shard is assigned to this group, so that the client will retry here."""
        owners = self._machine.configuration.shards
        return bool(owners) and owners[shard_of(call.key, len(owners))] == self._gid

    def _shards(self) -> int:
        return len(self._machine.configuration.shards) or 1


def _error_of(outcome: Any) -> str | None:
    """Return the name of the error in an outcome or answer. Servers choose it from a fixed set."""
    match outcome:
        case ErrorOutcome("Unavailable", text):  # for older clients, a full group or quota has this name too
            return type(by_name("Unavailable", text)).__name__
        case ErrorOutcome() | ErrorAnswer():
            return outcome.error
        case Busy():
            return "Overloaded" if outcome.leads else "Unavailable"
        case Unsettled():
            return "LeaderChanged"
        case Expired():
            return "SessionExpired"
        case Failure():
            return "Internal"
    return None
