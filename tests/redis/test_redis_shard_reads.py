from __future__ import annotations

from simulated_redis import SHARDS, SimulatedRedis

KEYS = range(40)
MSET = ["MSET", *[word for key in KEYS for word in (key, key)]]


def test_the_gets_of_all_connections_need_one_request_to_each_group(server: SimulatedRedis) -> None:
    clients = [server.connect() for _ in KEYS]
    clients[0].ask(MSET)
    clients[0].ask(["MGET", *KEYS])  # it finds both leaders
    clerk = server.stores[""]._clerk
    calls, network, verbs = clerk._calls.count, clerk._network, []
    call = network.call
    network.call = lambda endpoint, verb, *rest: verbs.append(verb) or call(endpoint, verb, *rest)
    for key, client in zip(KEYS, clients, strict=True):
        client.send(f"GET {key}", f"GET {{redis:{key}}}none")
    assert [client.replies() for client in clients] == [[b"%d" % key, None] for key in KEYS]
    assert verbs.count("kv_read") == 2 and clerk._calls.count == calls


def test_gets_follow_shards_that_have_moved(server: SimulatedRedis) -> None:
    cluster, client = server.cluster, server.connect()
    client.ask(MSET)
    administrator = cluster.controller_clerk()
    for shard in range(SHARDS):
        cluster.run(administrator.move(shard, 100 + shard % 2))
    cluster.settle()
    assert client.ask_all(*[f"GET {key}" for key in KEYS]) == [b"%d" % key for key in KEYS]


def test_values_that_do_not_fit_into_one_answer(server: SimulatedRedis) -> None:
    client, value = server.connect(1), bytes(2_000_000)
    assert client.ask_all(*[["SET", key, value] for key in range(10)]) == ["OK"] * 10
    assert client.ask_all(*[f"GET {key}" for key in range(10)]) == [value] * 10
    assert client.ask(["DEL", *range(10)]) == 10
