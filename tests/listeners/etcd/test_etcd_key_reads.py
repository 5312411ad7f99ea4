"""Concurrent reads of single keys share a request, but not their results or errors."""

import json
from base64 import b64decode

from twisted.internet.defer import Deferred

from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer, b64
from tests.listeners.etcd.test_etcd_access import ANN, log_in
from twisted_kv.common.constants import MIB
from twisted_kv.state_machine.commit_commands import CommitSteps, LockPart
from twisted_kv.state_machine.operations import PUT
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction
from twisted_kv.transport.protocol import KV_SCAN, KV_WAIT


def begin_reads(server, keys, *headers):
    connections = [Connection(server) for _ in keys]
    for connection, key in zip(connections, keys, strict=True):
        connection.send("/v3/kv/range", json.dumps({"key": b64(key)}).encode(), *headers, waits=False)
    return connections


def answers_of(server, connections, seconds=0.1):
    server.run(seconds)
    return [json.loads(connection.take().partition(b"\r\n\r\n")[2]) for connection in connections]


def test_concurrent_reads_share_a_request_and_answer_like_ranges(server):
    lease = server.ask("/v3/lease/grant", TTL=60)["ID"]
    server.put("a", "1", lease=lease)
    server.put("b", "2")
    server.put("b", "3")
    keys = ["b", "absent", "a", "b"]
    expected = [server.post("/v3/kv/range", {"key": b64(key), "range_end": b64(f"{key}\0")})[1] for key in keys]
    requests, handle = [], server.group.handlers[KV_SCAN]
    server.group.handlers[KV_SCAN] = lambda body: (requests.append(body), handle(body))[1]

    assert answers_of(server, begin_reads(server, keys)) == expected
    assert len([body for body in requests if b"absent" in body or b"}a" in body or b"}b" in body]) == 1


def test_a_forbidden_key_fails_only_its_own_read():
    server = EtcdTestServer(ANN, is_closed=True)
    token = f"Authorization: {log_in(server)[1]['token']}"
    assert server.post("/v3/kv/put", {"key": b64("job/1"), "value": b64("x")}, token)[0] == 200

    allowed, forbidden = answers_of(server, begin_reads(server, ["job/1", "other"], token))
    server.close()
    assert (allowed["kvs"][0]["value"], forbidden["message"]) == (b64("x"), "etcdserver: permission denied")


def test_a_locked_key_delays_only_its_own_read(server):
    server.put("free", "1")
    part = TRANSACTIONS.encode(Transaction((), (Step(PUT, "{etcd:default}locked", "2"),)))
    server.group.change(CommitSteps((LockPart((0, 1, 1), part, ""),)))
    server.group.handlers[KV_WAIT] = lambda body: Deferred()  # the coordinating group is down

    locked, free = begin_reads(server, ["locked", "free"])
    server.run(1)
    assert b'"count":"1"' in free.take()
    assert not locked.take()


def test_values_that_are_too_large_together_are_read_separately(server):
    server.put("large", "x" * MIB)
    answers = answers_of(server, begin_reads(server, ["large"] * 20), 2)
    assert [len(b64decode(answer["kvs"][0]["value"])) for answer in answers] == [MIB] * 20


def test_a_client_that_leaves_does_not_disturb_the_others(server):
    server.put("a", "1")
    leaving, staying = begin_reads(server, ["a", "a"])
    leaving.close()
    assert answers_of(server, [staying])[0]["count"] == "1"
