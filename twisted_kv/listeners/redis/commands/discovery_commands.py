"""SENTINEL and CLUSTER, by which clients find a live listener (redis/execution/listeners).

Every listener serves all keys. The preferred listener is reported as the master, which owns all slots, and the others
as its replicas. All listeners are also sentinels. The replies follow
https://redis.io/docs/latest/commands/?group=cluster and
https://redis.io/docs/latest/develop/reference/sentinel-clients/.
"""

import hashlib
from binascii import crc_hqx
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from twisted_kv.errors import Unavailable
from twisted_kv.listeners.redis.commands.client_commands import host_and_port
from twisted_kv.listeners.redis.execution.channels import PLAIN, SWITCH_CHANNEL
from twisted_kv.listeners.redis.execution.listeners import ListenerAddress
from twisted_kv.listeners.redis.replies import NO_ARRAY, Reply, Shaped, Text
from twisted_kv.listeners.redis.state import RedisClient, RedisListener
from twisted_kv.transport.endpoints import is_loopback

SLOTS: Final = 16_384
MASTER_NAME: Final = b"mymaster"
"""The master's name in SENTINEL MASTERS. Commands that take a master name accept any name."""
NAME_BYTES_MAX: Final = 1024
FOLLOW_SECONDS: Final = 0.5


def own_address(client: RedisClient) -> ListenerAddress:
    """Return the address of the listener that a client is connected to."""
    host, port = host_and_port(client.host)
    return client.listener.listeners.own or ListenerAddress(host.decode(), port)


def id_of(address: ListenerAddress) -> bytes:
    """Return 40 characters that identify a listener."""
    return hashlib.sha256(f"{address.host}:{address.port}".encode()).hexdigest()[:40].encode()


async def _live(client: RedisClient) -> list[ListenerAddress]:
    """Return the listeners that a client can reach, the preferred one first. This listener is always included."""
    return _reachable(client, await client.listener.listeners.read())


def _reachable(client: RedisClient, found: Sequence[ListenerAddress]) -> list[ListenerAddress]:
    own = own_address(client)
    # To a client on another machine, a loopback address would mean a different server.
    return [*dict.fromkeys([*[each for each in found if is_loopback(own.host) or not is_loopback(each.host)], own])]


async def _monitored(client: RedisClient) -> list[ListenerAddress]:
    """Return the live listeners, or none if they are unknown.

    Clients try the next sentinel after an empty reply, but not after an error.
    """
    try:
        return await _live(client)
    except Unavailable:
        return []


async def other_master(client: RedisClient) -> ListenerAddress | None:
    """Return the preferred listener, or None if it is this listener or is unknown."""
    listeners = client.listener.listeners
    try:
        first = _reachable(client, [] if listeners.own is None else await listeners.read(needs_newer=False))[0]
    except Unavailable:
        return None
    return None if first == own_address(client) else first


async def role(client: RedisClient) -> Reply:
    """ROLE. Sentinel clients disconnect from a listener whose role differs from what the sentinel reported."""
    other = await other_master(client)
    return [b"master", 0, []] if other is None else [b"slave", other.host.encode(), other.port, b"connected", 0]


def follow_master(listener: RedisListener) -> None:
    """Start notifying SWITCH_CHANNEL's subscribers of each new master. Some clients never ask a sentinel again."""
    if not listener.listeners.is_followed:
        listener.listeners.is_followed = True
        listener.shared.background.start(_announce_switches, listener)


async def _announce_switches(listener: RedisListener) -> None:
    while any(listener.shared.channels.subscribed(PLAIN, SWITCH_CHANNEL)):
        found = await listener.listeners.read(needs_newer=False)
        subscribers: Any = listener.shared.channels.subscribed(PLAIN, SWITCH_CHANNEL)
        known: dict[RedisClient, tuple[bytes, ListenerAddress]] = {}
        for client, words in [*subscribers]:
            new = _reachable(client, found)[0]
            name, old = client.named_master or (MASTER_NAME, new)
            known[client] = name, new
            if old != new:
                text = f" {old.host} {old.port} {new.host} {new.port}"
                client.push(Shaped("push", [*words, name + text.encode()]))
        for client, named in known.items():
            client.named_master = named
        await listener.shared.background.sleep(FOLLOW_SECONDS)
    listener.listeners.is_followed = False


def _describe(address: ListenerAddress, flags: bytes, facts: Mapping[bytes, bytes]) -> Reply:
    host, port = address.host.encode(), b"%d" % address.port
    named = {b"name": b"%b:%b" % (host, port), b"ip": host, b"port": port, b"runid": id_of(address), b"flags": flags}
    return named | {**facts}


async def masters(client: RedisClient, name: bytes = MASTER_NAME) -> Reply:
    """SENTINEL MASTERS"""
    found = await _monitored(client)
    others = b"%d" % (len(found) - 1)
    facts = {b"name": name, b"role-reported": b"master", b"num-slaves": others, b"num-other-sentinels": others}
    return [_describe(address, b"master", facts | {b"quorum": b"1"}) for address in found[:1]]


async def master(client: RedisClient, name: bytes) -> Reply:
    """SENTINEL MASTER name"""
    for found in await masters(client, name):
        return found
    raise Unavailable("this server cannot read the register of listeners")


async def master_address(client: RedisClient, name: bytes) -> Reply:
    """SENTINEL GET-MASTER-ADDR-BY-NAME name"""
    found = await _monitored(client)
    if not found:
        return NO_ARRAY
    client.named_master = name[:NAME_BYTES_MAX], found[0]
    return [found[0].host.encode(), b"%d" % found[0].port]


async def replicas(client: RedisClient, name: bytes) -> Reply:
    """SENTINEL REPLICAS name"""
    facts = {b"role-reported": b"slave", b"master-link-status": b"ok"}
    return [_describe(address, b"slave", facts) for address in (await _monitored(client))[1:]]


async def sentinels(client: RedisClient, name: bytes) -> Reply:
    """SENTINEL SENTINELS name"""
    return [_describe(each, b"sentinel", {}) for each in await _monitored(client) if each != own_address(client)]


async def slots(client: RedisClient) -> Reply:
    """CLUSTER SLOTS"""
    return [[0, SLOTS - 1, *[[each.host.encode(), each.port, id_of(each), {}] for each in await _live(client)]]]


async def shards(client: RedisClient) -> Reply:
    """CLUSTER SHARDS"""
    port = b"tls-port" if client.listener.access.is_enabled else b"port"
    found = [
        {b"id": id_of(each), port: each.port, b"ip": each.host.encode(), b"endpoint": each.host.encode()}
        | {b"role": b"replica" if place else b"master", b"replication-offset": 0, b"health": b"online"}
        for place, each in enumerate(await _live(client))
    ]
    return [{b"slots": [0, SLOTS - 1], b"nodes": found}]


async def nodes(client: RedisClient) -> Reply:
    """CLUSTER NODES"""
    found, lines = await _live(client), []
    for place, each in enumerate(found):
        myself = "myself," if each == own_address(client) else ""
        role, owned = (f"slave {id_of(found[0]).decode()}", "") if place else ("master -", f" 0-{SLOTS - 1}")
        lines.append(f"{id_of(each).decode()} {each.host}:{each.port}@0 {myself}{role} 0 0 0 connected{owned}\n")
    return Text("".join(lines).encode())


def key_slot(client: RedisClient, key: bytes) -> Reply:
    """CLUSTER KEYSLOT key. Source: https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/."""
    tag, brace, _ = key.partition(b"{")[2].partition(b"}")
    return crc_hqx(tag if tag and brace else key, 0) % SLOTS


async def cluster_info(client: RedisClient) -> Reply:
    """CLUSTER INFO"""
    count = len(await _live(client))
    facts = {"state": "ok", "slots_assigned": SLOTS, "slots_ok": SLOTS, "slots_pfail": 0, "slots_fail": 0}
    facts |= {"known_nodes": count, "size": 1}
    return Text("".join([f"cluster_{name}:{value}\r\n" for name, value in facts.items()]).encode())


SUBCOMMANDS: Final[Mapping[bytes, Mapping[bytes, tuple[Callable[..., Reply], int]]]] = {
    b"sentinel": {
        b"masters": (masters, 2),
        b"master": (master, 3),
        b"get-master-addr-by-name": (master_address, 3),
        b"replicas": (replicas, 3),
        b"slaves": (replicas, 3),
        b"sentinels": (sentinels, 3),
    },
    b"cluster": {
        b"slots": (slots, 2),
        b"shards": (shards, 2),
        b"nodes": (nodes, 2),
        b"info": (cluster_info, 2),
        b"keyslot": (key_slot, 3),
        b"myid": (lambda client: id_of(own_address(client)), 2),
    },
}
