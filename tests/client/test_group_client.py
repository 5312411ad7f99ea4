"""Separate queues for reads and writes; refusal of calls that could not be answered in time."""

import random

import pytest

from tests.client.fake_cluster import FakeCluster
from twisted_kv.client.batching.group_client import GroupClient
from twisted_kv.client.batching.pending_calls import READ, PendingCalls, Session
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.client.settings import CLIENT_SETTINGS
from twisted_kv.errors import Overloaded
from twisted_kv.state_machine.commands import CLOSE_SESSIONS, CloseSessions
from twisted_kv.transport.protocol import KV_CLOSE


class Router:
    """The Clerk, as far as reads need it."""

    caller = cluster = ""
    settings = CLIENT_SETTINGS


Env = tuple[FakeCluster, PendingCalls, GroupClient]


@pytest.fixture
def env():
    cluster = FakeCluster()
    seeker = LeaderClient(cluster.groups[1].endpoints, cluster.clock, random.Random(1), cluster.network)
    return cluster, PendingCalls(cluster.clock), GroupClient(Router(), 1, seeker, cluster.clock)


def test_reads_and_writes_have_separate_queues(env: Env):
    _, calls, client = env
    read, write = calls.begin(READ, "k", None, "", 5.0), calls.begin("p", "k", "v", None, 5.0)
    client.submit(read)
    client.submit(write)
    assert (client.reads.take_queued(), client.writes.take_queued()) == ([read], [write])
    assert read.estimator is not write.estimator


@pytest.mark.pure
def test_a_call_that_would_wait_too_long_is_refused_at_once(env: Env):
    _, calls, client = env
    client._read_estimator.retry_after = lambda deadline: 0.5
    read = calls.begin(READ, "k", None, "", 5.0)
    client.submit(read)
    failures = []
    read.deferred.addErrback(failures.append)
    assert failures[0].check(Overloaded) and failures[0].value.retry_after == 0.5
    assert client.take_queued() == []


def test_after_close_nothing_is_sent(env: Env):
    cluster, calls, client = env
    client.submit(calls.begin(READ, "k", None, "", 5.0))
    client.close()
    cluster.run(1.0)
    assert cluster.network.calls == []


def test_sessions_are_closed_with_a_one_way_message(env: Env):
    cluster, _, client = env
    sent = []
    cluster.network.send = lambda *message: sent.append(message)
    session = Session(3, bytes(16), lambda call: None)
    session.number = 7
    client.close_sessions([session], "", "ours")
    [(endpoint, verb, body)] = sent
    assert (endpoint in cluster.groups[1].endpoints, verb) == (True, KV_CLOSE)
    assert CLOSE_SESSIONS.decode(body) == CloseSessions(((3, 7),), "", "ours")
