"""Every public call ends within its timeout when its servers stop making progress.

``ROWS`` has a row for each call that needs a server, and ``NO_ROW`` lists all other public names. For each scenario,
all rows run concurrently in one simulated cluster, each with its own Clerk and keys.
"""

from collections import defaultdict
from collections.abc import AsyncIterable, Callable, Sequence
from functools import cached_property
from inspect import isawaitable, signature
from math import ceil, inf
from typing import Any, NamedTuple

import pytest
from twisted.internet.defer import ensureDeferred

import twisted_kv
from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv import Enqueue, Get, Is, KVError, LockHeld, Put
from twisted_kv.adapters import shared_names
from twisted_kv.client.calls.key_scans import KeyIterator
from twisted_kv.client.calls.leases import RELEASE_SECONDS
from twisted_kv.common.scheduling.waiting import gather

SHORT, LONG, UNREACHED = 0.5, 3.0, 60.0
"""Timeouts, in seconds."""
WAIT, TTL = 0.7, 4.0
ROUND_TRIP = 0.01
TOLERANCE = 0.02
GID = 100


class Caller:
    """The clients and keys of one call.

    Attributes:
        other: a Clerk that writes the data and competes for locks.
        it: the result of the row's ``prepare``.
    """

    def __init__(self, cluster: InspectedCluster, other: Any, name: str, default_timeout: float) -> None:
        self.cluster, self.other, self.name = cluster, other, name
        self.key, self.prefix, self.tag = name, f"{name}/", f"{{{name}}}/"
        self.values = {f"{name}/{number}": "1" for number in range(4)}
        self.endpoints = cluster.endpoints[GID]
        self.clerk: Any = cluster.plain_clerk(name)
        self.admin: Any = cluster.controller_clerk(f"{name}-admin")
        self.clerk.timeout = self.admin.timeout = default_timeout
        self.it: Any = None

    @cached_property
    def queue(self) -> Any:
        return self.clerk.queue(self.name, ttl=TTL)

    @cached_property
    def topic(self) -> Any:
        return self.clerk.topic(self.name)

    @cached_property
    def consumer(self) -> Any:
        return self.topic.consumer("reader", ttl=TTL)

    @cached_property
    def typed(self) -> Any:
        return self.clerk.typed(int)

    @cached_property
    def partitioned(self) -> Any:
        return self.clerk.queue(self.name, ttl=TTL, partitions=2)


# The latest end of a call, given when it began and when the servers stopped.


def whole_call(began: float, stopped: float, timeout: float) -> float:
    return began + timeout


def each_request(began: float, stopped: float, timeout: float) -> float:
    return stopped + timeout


def after_wait(began: float, stopped: float, timeout: float) -> float:
    return max(began + WAIT, stopped) + timeout


def after_lease(began: float, stopped: float, timeout: float) -> float:
    """Finished work is reported for as long as its lease lasts, so that a short outage does not repeat it."""
    return stopped + TTL + timeout


def closing(began: float, stopped: float, timeout: float) -> float:
    return began + 2 * RELEASE_SECONDS


# Preparations, which run while the cluster is healthy.


def nothing(c: Caller) -> None:
    return None


def stored_keys(c: Caller) -> Any:
    return c.other.put_many({c.key: "1", **c.values})


def tagged_keys(c: Caller) -> Any:
    return c.other.put_many({c.tag + key: "1" for key in "abc"})


def new_lease(c: Caller) -> Any:
    return c.clerk.lease(TTL)


async def used_lease(c: Caller) -> Any:
    await c.clerk.put_many(c.values, lease=(lease := await new_lease(c)))
    return lease


def own_lock(c: Caller) -> Any:
    return c.clerk.lock(c.name, ttl=TTL).__aenter__()


def foreign_lock(c: Caller) -> Any:
    return c.other.lock(c.name, ttl=UNREACHED).__aenter__()


def own_once(c: Caller) -> Any:
    return c.clerk.once(c.name, 100, ttl=TTL).__aenter__()


def waiting_job(c: Caller) -> Any:
    return c.other.queue(c.name).put("work", id="job")


def other_partitions(c: Caller) -> Any:
    return c.other.queue(c.name, partitions=2).count()


async def own_job(c: Caller) -> Any:
    await waiting_job(c)
    return await c.queue.next()


async def failed_job(c: Caller) -> None:
    await waiting_job(c)
    await (await c.other.queue(c.name).next()).fail("error")


async def idle_worker(c: Caller) -> None:
    c.other.queue(c.name).next().addErrback(lambda failure: failure.trap(KVError))
    await c.cluster.sleep(SHORT)


def waiting_event(c: Caller) -> Any:
    return c.other.topic(c.name).publish("news")


async def own_event(c: Caller) -> Any:
    await waiting_event(c)
    return await c.consumer.next()


async def finished_event(c: Caller) -> None:
    await (await own_event(c)).finish()


def own_quota(c: Caller) -> Any:
    return c.admin.set_quota("listed", ["listed/"], memory=1 << 20)


def open_watch(c: Caller) -> Any:
    return c.clerk.watch(c.prefix).__aenter__()


def open_dict(c: Caller) -> Any:
    return c.clerk.live_dict(c.prefix).__aenter__()


# Calls of more than one expression.


async def result_of(result: Any) -> Any:
    return await result if isawaitable(result) else result


async def read_all(scan: AsyncIterable[Any]) -> list[Any]:
    return [each async for each in scan]


def in_transaction(use: Callable[[Caller, Any], Any]) -> Callable[..., Any]:
    return lambda c, t: c.clerk.transaction(lambda tx: use(c, tx), timeout=t)


async def conflict_once(c: Caller, tx: Any) -> None:
    if not await tx.get(c.key):
        c.other.put(c.key, "other").addErrback(lambda failure: failure.trap(KVError))
        await c.cluster.sleep(3 * ROUND_TRIP)
    tx.put(c.key, "own")


def take_over_lock(c: Caller, t: float | None) -> Any:
    c.cluster.sleep(4 * ROUND_TRIP).addCallback(lambda _: c.it.release())
    return c.clerk.lock(c.name, wait=WAIT, timeout=t).acquire()


def leave_block(c: Caller) -> Any:
    return c.it.__aexit__(None, None, None)


class Row(NamedTuple):
    """A call. If it has a ``timeout`` argument, ``call`` takes that as its second parameter."""

    call: Callable[..., Any]
    prepare: Callable[[Caller], Any] = nothing
    limit: Callable[[float, float, float], float] = whole_call


ROWS = {
    "Clerk.append": Row(lambda c, t: c.clerk.append(c.key, "1", timeout=t)),
    "Clerk.close": Row(lambda c: c.clerk.close(), own_job, closing),
    "Clerk.configuration": Row(lambda c, t: c.clerk.configuration(timeout=t)),
    "Clerk.count": Row(lambda c, t: c.clerk.count(c.prefix, timeout=t)),
    "Clerk.delete": Row(lambda c, t: c.clerk.delete(c.key, timeout=t)),
    "Clerk.delete_many": Row(lambda c, t: c.clerk.delete_many(c.values, timeout=t), stored_keys, each_request),
    "Clerk.delete_many atomic": Row(lambda c, t: c.clerk.delete_many(c.values, atomic=True, timeout=t)),
    "Clerk.delete_prefix": Row(lambda c, t: c.clerk.delete_prefix(c.prefix, timeout=t), stored_keys, each_request),
    "Clerk.election": Row(lambda c, t: c.clerk.election(c.name, "me", timeout=t).acquire()),
    "Clerk.entry": Row(lambda c, t: c.clerk.entry(c.key, timeout=t)),
    "Clerk.exists": Row(lambda c, t: c.clerk.exists(c.key, timeout=t)),
    "Clerk.get": Row(lambda c, t: c.clerk.get(c.key, timeout=t)),
    "Clerk.get_many": Row(lambda c, t: c.clerk.get_many(c.values, timeout=t), stored_keys, each_request),
    "Clerk.get_many atomic": Row(lambda c, t: c.clerk.get_many(c.values, atomic=True, timeout=t)),
    "Clerk.increment": Row(lambda c, t: c.clerk.increment(c.key, timeout=t)),
    "Clerk.increment ttl": Row(lambda c, t: c.clerk.increment(c.key, ttl=TTL, timeout=t)),
    "Clerk.items": Row(lambda c, t: read_all(c.clerk.items(c.prefix, timeout=t)), stored_keys, each_request),
    "Clerk.keys": Row(lambda c, t: read_all(c.clerk.keys(c.prefix, timeout=t)), stored_keys, each_request),
    "Clerk.leader": Row(lambda c, t: c.clerk.leader(c.name, timeout=t)),
    "Clerk.lease": Row(lambda c: c.clerk.lease(TTL).__aenter__()),
    "Clerk.put": Row(lambda c, t: c.clerk.put(c.key, "1", timeout=t)),
    "Clerk.put if_revision": Row(lambda c, t: c.clerk.put(c.key, "1", if_revision=0, timeout=t)),
    "Clerk.put lease": Row(lambda c, t: c.clerk.put(c.key, "1", lease=c.it, timeout=t), new_lease),
    "Clerk.put_hash": Row(lambda c, t: c.clerk.put_hash(c.key, "1", timeout=t)),
    "Clerk.put_many": Row(lambda c, t: c.clerk.put_many(c.values, timeout=t), limit=each_request),
    "Clerk.put_many atomic": Row(lambda c, t: c.clerk.put_many(c.values, atomic=True, timeout=t)),
    "Clerk.put_many lease": Row(
        lambda c, t: c.clerk.put_many(c.values, lease=c.it, timeout=t), new_lease, each_request
    ),
    "Clerk.scan": Row(lambda c, t: c.clerk.scan(0, None, 100, timeout=t)),
    "Clerk.semaphore": Row(lambda c, t: c.clerk.semaphore(c.name, 2, timeout=t).acquire()),
    "Clerk.touch": Row(lambda c, t: c.clerk.touch(c.key, TTL, timeout=t), stored_keys),
    "Clerk.transact": Row(lambda c, t: c.clerk.transact([Is(c.key, exists=False)], [Put(c.key, "1")], timeout=t)),
    "Clerk.transact job": Row(
        lambda c, t: c.clerk.transact([], [Get(c.key), Enqueue(c.name, "", id="job")], timeout=t), waiting_job
    ),
    "Clerk.transaction": Row(in_transaction(conflict_once)),
    "Clerk.update": Row(lambda c, t: c.clerk.update(c.key, lambda _: "1", timeout=t)),
    "ConsumedEvent.__aexit__": Row(lambda c: c.it.__aexit__(ValueError, ValueError(), None), own_event),
    "ConsumedEvent.finish": Row(lambda c: c.it.finish(), own_event, after_lease),
    "ConsumedEvent.give_back": Row(lambda c: c.it.give_back(), own_event),
    "ConsumedEvent.give_back delay": Row(lambda c: c.it.give_back(delay=1), own_event),
    "Consumer.delete": Row(lambda c, t: c.consumer.delete(timeout=t), finished_event),
    "Consumer.next": Row(lambda c: c.consumer.next(wait=0), waiting_event, each_request),
    "Consumer.next empty": Row(lambda c: c.consumer.next(wait=WAIT), finished_event, after_wait),
    "Consumer.seek": Row(lambda c, t: c.consumer.seek(timeout=t), waiting_event),
    "Consumer.seek number": Row(lambda c, t: c.consumer.seek(1, timeout=t), waiting_event),
    "Consumer.skip_missed": Row(lambda c, t: c.consumer.skip_missed(timeout=t), finished_event),
    "ControllerClerk.audit": Row(lambda c, t: c.admin.audit(timeout=t)),
    "ControllerClerk.close": Row(lambda c: c.admin.close()),
    "ControllerClerk.join": Row(lambda c, t: c.admin.join({GID: c.endpoints}, timeout=t)),
    "ControllerClerk.leave": Row(lambda c, t: c.admin.leave([999], timeout=t)),
    "ControllerClerk.move": Row(
        lambda c, t: c.admin.move(0, c.it.shards[0], timeout=t), lambda c: c.other.configuration()
    ),
    "ControllerClerk.owner": Row(lambda c, t: c.admin.owner(GID, timeout=t)),
    "ControllerClerk.probe": Row(lambda c, t: c.admin.probe(c.endpoints, timeout=t or c.admin.timeout)),
    "ControllerClerk.query": Row(lambda c, t: c.admin.query(timeout=t)),
    "ControllerClerk.quotas": Row(lambda c, t: c.admin.quotas(timeout=t), own_quota),
    "ControllerClerk.remove_quota": Row(lambda c, t: c.admin.remove_quota("absent", timeout=t)),
    "ControllerClerk.set_quota": Row(lambda c, t: c.admin.set_quota("set", ["set/"], memory=1 << 20, timeout=t)),
    "ControllerClerk.readdress": Row(lambda c, t: c.admin.readdress(GID, c.endpoints, timeout=t)),
    "ControllerClerk.remove_user": Row(lambda c, t: c.admin.remove_user(c.name, timeout=t)),
    "ControllerClerk.set_user": Row(lambda c, t: c.admin.set_user(c.name, timeout=t)),
    "ControllerClerk.edit_user": Row(
        lambda c, t: c.admin.edit_user("edited", rate=5, timeout=t), lambda c: c.admin.set_user("edited")
    ),
    "ControllerClerk.users": Row(lambda c, t: c.admin.users(timeout=t)),
    "Job.__aexit__": Row(lambda c: c.it.__aexit__(ValueError, ValueError(), None), own_job),
    "Job.fail": Row(lambda c: c.it.fail("error"), own_job),
    "Job.finish": Row(lambda c: c.it.finish(), own_job, after_lease),
    "Job.give_back": Row(lambda c: c.it.give_back(), own_job),
    "Job.give_back delay": Row(lambda c: c.it.give_back(delay=1), own_job),
    "Job.give_back value": Row(lambda c: c.it.give_back(value="new"), own_job),
    "JobQueue.cancel": Row(lambda c, t: c.queue.cancel("job", timeout=t), waiting_job, each_request),
    "JobQueue.clear": Row(lambda c, t: c.queue.clear(timeout=t), waiting_job, each_request),
    "JobQueue.count": Row(lambda c: c.queue.count()),
    "JobQueue.count partitioned": Row(lambda c: c.queue.count(), other_partitions),
    "JobQueue.count new partitions": Row(lambda c: c.partitioned.count()),
    "JobQueue.counts partitioned": Row(lambda c, t: c.queue.counts(timeout=t), other_partitions),
    "JobQueue.counts": Row(lambda c, t: c.queue.counts(timeout=t)),
    "JobQueue.jobs": Row(lambda c, t: c.queue.jobs(timeout=t), waiting_job, each_request),
    "JobQueue.next": Row(lambda c: c.queue.next(wait=0), waiting_job, each_request),
    "JobQueue.next empty": Row(lambda c: c.queue.next(wait=WAIT), limit=after_wait),
    "JobQueue.next partitioned": Row(lambda c: c.queue.next(wait=WAIT), other_partitions, after_wait),
    "JobQueue.next second worker": Row(lambda c: c.queue.next(wait=WAIT), idle_worker, after_wait),
    "JobQueue.put": Row(lambda c, t: c.queue.put("work", timeout=t)),
    "JobQueue.put partitioned": Row(lambda c, t: c.queue.put("work", id="job", timeout=t), other_partitions),
    "JobQueue.retry": Row(lambda c, t: c.queue.retry("job", timeout=t), failed_job, each_request),
    "JobQueue.retry_all": Row(lambda c, t: c.queue.retry_all(timeout=t), failed_job, each_request),
    "KeyIterator.__anext__": Row(lambda c, t: anext(c.clerk.keys(c.tag, timeout=t)), tagged_keys),
    "KeyWatch.next": Row(lambda c: c.it.next(wait=WAIT), open_watch, after_wait),
    "KeyWatch.next unstarted": Row(lambda c: c.clerk.watch(c.prefix).next(wait=0)),
    "Lease.__aexit__": Row(leave_block, used_lease),
    "Lease.revoke": Row(lambda c: c.it.revoke(), used_lease),
    "LiveDict.__aenter__": Row(open_dict, limit=each_request),
    "LiveDict.changed": Row(lambda c: c.it.changed(wait=0), open_dict),
    "LiveDict.complete": Row(lambda c: c.clerk.live_dict(c.prefix).complete, stored_keys, each_request),
    "Lock.__aenter__": Row(own_lock),
    "Lock.__aexit__": Row(leave_block, own_lock),
    "Lock.acquire": Row(lambda c, t: c.clerk.lock(c.name, timeout=t).acquire()),
    "Lock.acquire held": Row(
        lambda c, t: c.clerk.lock(c.name, wait=WAIT, timeout=t).acquire(), foreign_lock, after_wait
    ),
    "Lock.acquire released": Row(take_over_lock, foreign_lock, after_wait),
    "Lock.holders": Row(lambda c, t: c.clerk.lock(c.name, timeout=t).holders()),
    "Lock.release": Row(lambda c: c.it.release(), own_lock),
    "Once.__aenter__": Row(own_once, limit=each_request),
    "Once.__aexit__": Row(leave_block, own_once, after_lease),
    "Once.acquire": Row(lambda c, t: c.clerk.once(c.name, 100, timeout=t).acquire(), limit=each_request),
    "Once.finish": Row(lambda c: c.it.finish(), own_once, after_lease),
    "Once.holders": Row(lambda c, t: c.clerk.once(c.name, 100, timeout=t).holders()),
    "Once.release": Row(lambda c: c.it.release(), own_once),
    "Topic.delete": Row(lambda c, t: c.topic.delete(timeout=t), waiting_event, each_request),
    "Topic.info": Row(lambda c, t: c.topic.info(timeout=t), finished_event, each_request),
    "Topic.position": Row(lambda c, t: c.topic.position(timeout=t), waiting_event),
    "Topic.publish": Row(lambda c, t: c.topic.publish("news", timeout=t)),
    "TopicReader.next": Row(lambda c: c.topic.follow().next(wait=0), waiting_event, each_request),
    "TopicReader.next empty": Row(lambda c: c.topic.follow().next(wait=WAIT), limit=after_wait),
    "Tx.append": Row(in_transaction(lambda c, tx: tx.append(c.key, "1"))),
    "Tx.count": Row(in_transaction(lambda c, tx: tx.count(c.tag))),
    "Tx.delete": Row(in_transaction(lambda c, tx: tx.delete(c.key))),
    "Tx.enqueue": Row(in_transaction(lambda c, tx: tx.enqueue(c.name, "work", id="job"))),
    "Tx.exists": Row(in_transaction(lambda c, tx: tx.exists(c.key))),
    "Tx.finish": Row(in_transaction(lambda c, tx: tx.finish(c.it)), own_job),
    "Tx.finish event": Row(in_transaction(lambda c, tx: tx.finish(c.it)), own_event),
    "Tx.get": Row(in_transaction(lambda c, tx: tx.get(c.key))),
    "Tx.get_many": Row(in_transaction(lambda c, tx: tx.get_many(c.values))),
    "Tx.increment": Row(in_transaction(lambda c, tx: tx.increment(c.key, ttl=TTL))),
    "Tx.items": Row(in_transaction(lambda c, tx: read_all(tx.items(c.tag))), tagged_keys),
    "Tx.keys": Row(in_transaction(lambda c, tx: read_all(tx.keys(c.tag))), tagged_keys),
    "Tx.publish": Row(in_transaction(lambda c, tx: tx.publish(c.name, "news"))),
    "Tx.put": Row(in_transaction(lambda c, tx: tx.put(c.key, "1"))),
    "Tx.require": Row(in_transaction(lambda c, tx: tx.require(c.it)), own_lock),
    "TypedClerk.enqueue_in": Row(in_transaction(lambda c, tx: c.typed.enqueue_in(tx, c.name, 1))),
    "TypedClerk.entry": Row(lambda c, t: c.typed.entry(c.key, timeout=t)),
    "TypedClerk.get": Row(lambda c, t: c.typed.get(c.key, timeout=t)),
    "TypedClerk.get_in": Row(in_transaction(lambda c, tx: c.typed.get_in(tx, c.key))),
    "TypedClerk.get_many": Row(lambda c, t: c.typed.get_many(c.values, timeout=t), stored_keys, each_request),
    "TypedClerk.items": Row(lambda c, t: read_all(c.typed.items(c.prefix, timeout=t)), stored_keys, each_request),
    "TypedClerk.publish_in": Row(in_transaction(lambda c, tx: c.typed.publish_in(tx, c.name, 1))),
    "TypedClerk.put": Row(lambda c, t: c.typed.put(c.key, 1, timeout=t)),
    "TypedClerk.put_in": Row(in_transaction(lambda c, tx: c.typed.put_in(tx, c.key, 1))),
    "TypedClerk.put_many": Row(
        lambda c, t: c.typed.put_many(dict.fromkeys(c.values, 1), timeout=t), limit=each_request
    ),
    "TypedClerk.update": Row(lambda c, t: c.typed.update(c.key, lambda _: 1, timeout=t)),
}

NO_ROW = {
    "waits for no server": {
        "Clerk": "caller cluster is_closed live_dict lock once queue timeout topic typed watch",
        "ConsumedEvent": "__aenter__ value",
        "Consumer": "__aenter__ __aexit__ close",
        "ControllerClerk": "controllers timeout",
        "Job": "__aenter__ is_lost",
        "KeyWatch": "__aexit__ close is_closed position",
        "Lease": "__aenter__ is_ended is_lost seconds_left",
        "LiveDict": "__aexit__ close copy get is_closed is_current items keys read values",
        "Lock": "is_lost seconds_left",
        "Once": "is_lost seconds_left",
        "Topic": "consumer follow",
        "TopicReader": "__aenter__ __aexit__ close",
        "TypedClerk": "decode encode live_dict queue topic",
    },
    "is documented to wait without a limit": {
        "Consumer": "__anext__",
        "Job": "lost",
        "JobQueue": "__anext__",
        "KeyWatch": "__aenter__ __anext__ started",
        "Lease": "lost",
        "Lock": "lost",
        "Once": "lost",
        "TopicReader": "__anext__",
    },
    "is internal to the package": {
        "Clerk": "router watch_requests",
        "ConsumedEvent": "leave_block",
        "Consumer": "fence restart return_unused",
        "Job": "job_fence key_of leave_block return_unused",
        "KeyWatch": "give_back is_drained is_following limit page partial_revisions revision_of wait_until_started",
        "Lease": "begin_by begin_with close end forget give_back include revoke_quietly wrapped",
        "Lock": "enter_block leave_block",
        "Once": "enter_block leave_block",
        "JobQueue": "with_codec",
        "LiveDict": "present_values with_codec",
        "Topic": "with_codec",
        "TopicReader": "return_unused",
        "Tx": "add_step",
    },
}


def freeze_all(cluster: InspectedCluster) -> None:
    cluster.pause(*cluster.servers)


def kill_all(cluster: InspectedCluster) -> None:
    cluster.kill(*cluster.servers)


def freeze_groups(cluster: InspectedCluster) -> None:
    cluster.pause(*[name for name in cluster.servers if name not in cluster.controllers])


def freeze_followers(cluster: InspectedCluster) -> None:
    leaders = [*map(cluster._open_cluster.leader, cluster._open_cluster.groups)]
    cluster.pause(*[name for name in cluster.servers if name not in leaders])


class Scenario(NamedTuple):
    """How the servers stop.

    Attributes:
        is_warm: whether the client has used the servers before. Some preparations do so in any case.
        is_argument: whether calls get the timeout as an argument, if they have one. Otherwise it is the client's.
        is_midway: whether the servers stop during the call. Each row then runs once for each of its requests.
    """

    fault: Callable[[InspectedCluster], None]
    timeout: float
    is_warm: bool
    is_argument: bool
    is_midway: bool = False

    def __str__(self) -> str:
        flags = [name for name in self._fields[2:] if getattr(self, name)]
        return ", ".join([self.fault.__name__, f"timeout {self.timeout:g} s", *flags])


SCENARIOS = [
    Scenario(freeze_all, SHORT, is_warm=False, is_argument=True),
    Scenario(freeze_all, LONG, is_warm=True, is_argument=False),
    Scenario(kill_all, SHORT, is_warm=True, is_argument=False),
    Scenario(kill_all, LONG, is_warm=False, is_argument=True),
    Scenario(freeze_followers, SHORT, is_warm=False, is_argument=False),
    Scenario(freeze_followers, LONG, is_warm=True, is_argument=True),
    Scenario(freeze_groups, SHORT, is_warm=True, is_argument=True),
    Scenario(freeze_all, SHORT, is_warm=True, is_argument=True, is_midway=True),
    Scenario(freeze_all, LONG, is_warm=False, is_argument=False, is_midway=True),
]


class Trial:
    """One call of a row, which begins ``lead`` seconds before the servers stop."""

    def __init__(self, name: str, scenario: Scenario, lead: float = 0.0) -> None:
        self.name, self.row, self.scenario, self.lead = name, ROWS[name], scenario, lead
        self.seconds = inf
        self.seconds_max = self.row.limit(0.0, lead, scenario.timeout)
        self.error: type[KVError] | None = None

    async def prepare(self, cluster: InspectedCluster, other: Any, number: int) -> None:
        timeout, has_argument = self.scenario.timeout, len(signature(self.row.call).parameters) == 2
        self._arguments = [timeout if self.scenario.is_argument else None] if has_argument else []
        c = self._caller = Caller(cluster, other, f"c{number}", UNREACHED if any(self._arguments) else timeout)
        if self.scenario.is_warm:
            await (c.admin.query() if self.name.startswith("Controller") else c.clerk.delete_many(c.values))
        c.it = await result_of(self.row.prepare(c))

    async def call(self, stop_after: float) -> None:
        c = self._caller
        await c.cluster.sleep(stop_after - self.lead)
        began = c.cluster.now
        overdue = c.cluster.clock.callLater(self.seconds_max + 2 * TOLERANCE, self._close)
        try:
            await self.row.call(c, *self._arguments)
        except KVError as error:
            self.error = type(error)
        self.seconds = c.cluster.now - began
        if overdue.active():
            overdue.cancel()
        await c.cluster.sleep(0)
        await self._close()
        del self._caller  # it keeps the whole cluster in memory

    def _close(self) -> Any:
        self._caller.admin.close()
        return self._caller.clerk.close()


def run(scenario: Scenario, trials: Sequence[Trial]) -> None:
    with InspectedCluster(shards=4, knobs=knobs_with(page_keys=2)) as cluster:
        cluster.network(delay=(ROUND_TRIP / 2, ROUND_TRIP / 2))
        other = cluster.plain_clerk("other")
        cluster.run(gather([ensureDeferred(each.prepare(cluster, other, n)) for n, each in enumerate(trials)]))
        stop_after = max(trial.lead for trial in trials)
        calls = [cluster.start(trial.call(stop_after)) for trial in trials]
        cluster.pass_time(stop_after)
        scenario.fault(cluster)
        cluster.run(gather(calls))
        cluster.run(other.close())


def healthy_seconds(scenario: Scenario) -> dict[str, float]:
    """Return the duration of each row without a fault. A row that fails even then would test nothing."""
    trials = [Trial(name, scenario) for name in ROWS]
    run(scenario._replace(fault=lambda _: None), trials)
    assert {each.name: each.error for each in trials if each.error not in (None, LockHeld)} == {}
    return {trial.name: trial.seconds for trial in trials}


def leads_within(seconds: float) -> list[float]:
    """Return moments of a call that are one request (two round trips) apart, except in the idle part of a wait."""
    leads = [(number + 0.75) * ROUND_TRIP for number in range(0, ceil(seconds / ROUND_TRIP), 2)]
    return [lead for lead in leads if seconds < WAIT or not WAIT / 4 < lead < WAIT - ROUND_TRIP]


@pytest.fixture(scope="module")
def trials() -> dict[str, list[Trial]]:
    """Run all scenarios, and return the trials of each row."""
    by_row = defaultdict(list)
    for scenario in SCENARIOS:
        if scenario.is_midway:
            durations = healthy_seconds(scenario)
            some = [Trial(name, scenario, lead) for name in ROWS for lead in leads_within(durations[name])]
        else:
            some = [Trial(name, scenario) for name in ROWS]
        run(scenario, some)
        for trial in some:
            by_row[trial.name].append(trial)
    return by_row


@pytest.mark.slow
@pytest.mark.parametrize("name", ROWS)
def test_a_call_ends_within_its_timeout(trials: dict[str, list[Trial]], name: str) -> None:
    late = [
        f"{name} ({each.scenario}, fault after {each.lead:g} s): took more than {each.seconds_max:g} s"
        for each in trials[name]
        if each.seconds > each.seconds_max + TOLERANCE
    ]
    assert not late, "\n".join(late)


def test_every_public_call_has_a_row() -> None:
    names = {*twisted_kv.__all__} - {*shared_names.__all__, "__version__"}
    classes = [KeyIterator, *[getattr(twisted_kv, name) for name in names]]
    public = {
        f"{each.__name__}.{name}"
        for each in classes
        for name in dir(each)
        if not name.startswith("_") or name in ("__aenter__", "__aexit__", "__anext__")
    }
    exempt = {f"{each}.{name}" for some in NO_ROW.values() for each in some for name in some[each].split()}
    assert public == {name.split()[0] for name in ROWS} | exempt
