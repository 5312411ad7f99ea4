"""A popped member is put back if its reply does not reach the client."""

import select
import socket

import pytest

from tests.listeners.redis.simulated_redis import NOW
from twisted_kv.listeners.redis.connection import _is_reset
from twisted_kv.listeners.redis.execution.commits import Commit

LIST = "RPUSH k a b c", "LRANGE k 0 -1"
ZSET = "ZADD k 1 a 2 b 3 c", "ZRANGE k 0 -1 WITHSCORES"
POPS = {
    **dict.fromkeys(["LPOP k", "RPOP k 2", "LMPOP 1 k LEFT COUNT 3", "BLPOP k 0", "BRPOP x k 0"], LIST),
    **dict.fromkeys(["BLMPOP 0 1 k RIGHT COUNT 2", "LPOP k;LPOP k;RPOP k"], LIST),
    **dict.fromkeys(["ZPOPMIN k", "ZPOPMAX k 3", "ZMPOP 1 k MIN", "BZPOPMIN k 0", "BZPOPMAX k 0"], ZSET),
    "BZMPOP 0 1 k MAX COUNT 2": ZSET,
    "SPOP k 2": ("SADD k a b c", "SMEMBERS k"),
}


@pytest.fixture
def during_commit(cluster, monkeypatch):
    """Return a function that schedules a call for when the next write is executed, but not yet acknowledged."""
    send, calls = Commit.send, []

    def send_slowly(commit, clerk):
        def delay(result):
            if not calls:
                return result
            cluster.clock.callLater(0, calls.pop())
            return cluster.sleep(0.1).addCallback(lambda _: result)

        return send(commit, clerk).addCallback(delay)

    monkeypatch.setattr(Commit, "send", send_slowly)
    return calls.append


@pytest.mark.slow
@pytest.mark.parametrize("pop", POPS)
@pytest.mark.pure
def test_a_client_leaves_during_its_pop(server, client, during_commit, pop):
    (fill, read), worker = POPS[pop], server.connect(1)
    before = client.ask_all(fill, "EXPIRE k 100", read)[-1]
    during_commit(worker.transport.loseConnection)
    worker.send(*pop.split(";"))
    assert worker.received(1) == [] and not worker.transport.connected
    client.check((read, before), ("PEXPIRETIME k", NOW + 100_000))


@pytest.mark.slow
@pytest.mark.parametrize("end", ["readConnectionLost", "cut"])
@pytest.mark.pure
def test_the_next_waiter_gets_the_member_of_one_that_leaves(server, client, during_commit, end):
    first, second = server.connect(1), server.connect(1)
    for worker in (first, second):
        worker.send("BLPOP k 0")
        assert worker.received() == []
    client.ask("RPUSH other a")
    during_commit(getattr(first.protocol, end))
    assert client.ask("LMOVE other k LEFT LEFT") == b"a"
    assert (second.received(2), first.received(), client.ask("LLEN k")) == ([[b"k", b"a"]], [], 0)


@pytest.mark.pure
def test_a_delivered_pop_stays_popped(server, client, during_commit):
    worker = server.connect(1)
    client.ask("RPUSH k a b c")
    assert worker.ask("LPOP k") == b"a"
    during_commit(worker.protocol.readConnectionLost)  # it still reads, as nc does
    worker.send("LPOP k")
    assert worker.received(1) == [b"b"] and not worker.transport.connected
    assert client.ask("LRANGE k 0 -1") == [b"c"]


@pytest.mark.pure
def test_a_reply_that_the_client_rejects_is_not_delivered(server, client, during_commit, monkeypatch):
    monkeypatch.setattr("twisted_kv.listeners.redis.connection._is_reset", lambda _: True)
    worker = server.connect(1)
    client.ask("RPUSH k a")
    during_commit(worker.protocol.readConnectionLost)
    worker.send("LPOP k")
    worker.received(1)
    assert client.ask("LRANGE k 0 -1") == [b"a"]


def test_a_closed_socket_rejects_a_reply():
    class Transport:
        socket = None

    with socket.create_server(("127.0.0.1", 0)) as port:
        socket.create_connection(port.getsockname()).close()
        with port.accept()[0] as Transport.socket:
            assert Transport.socket.recv(1) == b"" and not _is_reset(Transport)
            Transport.socket.send(b"+OK\r\n")
            errors = select.poll()
            errors.register(Transport.socket, select.POLLERR)
            assert errors.poll(120_000) and _is_reset(Transport)


@pytest.mark.pure
def test_a_stopping_listener_first_puts_the_member_back(cluster, server, client, during_commit):
    worker, drained = server.connect(1), []
    client.ask("RPUSH k a")
    during_commit(worker.transport.loseConnection)
    worker.send("BLPOP k 0")
    while worker.transport.connected:
        cluster.pass_time(0.01)

    async def drain():
        await server.factory.drain()
        drained.append(await server.shared.background.clerk().exists("{redis:1}k"))

    cluster.run(drain())
    assert drained == [True]
