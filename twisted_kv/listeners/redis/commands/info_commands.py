"""INFO and CONFIG GET, in Redis's format. Keys and memory describe the cluster, and other fields this listener.

If a group is down, a request for keys or memory gets an error. INFO without a section, which clients send when they
connect, leaves these fields out after 0.5 s instead.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from twisted_kv._version import __version__
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, MIB
from twisted_kv.errors import NotAuthorized, Unavailable
from twisted_kv.listeners.redis.commands.discovery_commands import id_of, other_master, own_address
from twisted_kv.listeners.redis.execution.channels import PATTERN, PLAIN
from twisted_kv.listeners.redis.patterns import Pattern
from twisted_kv.listeners.redis.replies import RedisError, Reply, Text, shown
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.commands import Usage
from twisted_kv.state_machine.redis_values.stored_keys import DATABASES, PREFIXES

VERSION: Final = "7.0.15"
"""The Redis version whose commands are implemented. Clients use it to choose commands."""
PATTERNS_MAX: Final = 16
PLAIN_INFO_SECONDS: Final = 0.5
"""The time limit for INFO without sections, which clients send when they connect.

After this time, the reply omits the fields that must be read from the groups.
"""
SETTINGS: Final = {
    b"appendfsync": b"always",
    b"appendonly": b"yes",
    b"databases": b"%d" % DATABASES,
    b"save": b"",
}
"""The Redis settings that describe this store."""

_EVERYTHING: Final = frozenset({"All", "Default", "Everything"})


async def read_usage(client: RedisClient, prefix: str | None, seconds: float = CALL_TIMEOUT_SECONDS) -> Usage:
    """Return the usage counters of all groups (see ``RangeReader.usage``)."""
    return await client.listener.shared.background.clerk().router.read_usage(prefix, seconds)


async def count_keys(client: RedisClient, prefix: str, usage: Usage) -> int:
    """Return the number of the keys of a database that a client may read."""
    if client.may_read(prefix):
        return usage.databases[prefix].keys if prefix in usage.databases else 0
    with client.using_store() as store:
        return await store.count(prefix)


async def get_settings(client: RedisClient, *texts: bytes) -> Reply:
    """CONFIG GET pattern…"""
    if len(texts) > PATTERNS_MAX:
        raise RedisError(f"ERR at most {PATTERNS_MAX} patterns")
    patterns = [Pattern(text.lower()) for text in texts]
    settings = SETTINGS | {b"maxclients": b"%d" % client.listener.connections_max}
    settings[b"maxmemory-policy"] = _eviction_policy(client).encode()
    if any(pattern.matches(b"maxmemory") for pattern in patterns):
        settings[b"maxmemory"] = b"%d" % (await read_usage(client, None)).capacity_bytes
    return {name: value for name, value in settings.items() if any(pattern.matches(name) for pattern in patterns)}


async def info(client: RedisClient, *sections: bytes) -> Reply:
    """INFO [section…]"""
    named, facts = {shown(section).title() for section in sections}, _of_listener(client)
    wanted = {*facts} if not named or named & _EVERYTHING else named
    if not named and _may_be_ioredis(client) and (master := await other_master(client)) is not None:
        facts["Replication"] |= {"role": "slave", "master_host": master.host, "master_port": master.port}
        facts["Replication"] |= {"master_link_status": "up", "slave_read_only": 0}
    if wanted & {"Memory", "Keyspace"}:
        try:
            usage = await read_usage(client, None, CALL_TIMEOUT_SECONDS if named else PLAIN_INFO_SECONDS)
            facts["Memory"] = _memory(usage) | facts["Memory"]
            if "Keyspace" in wanted:
                facts["Keyspace"] = await _keyspace(client, usage, may_scan=bool(named))
        except Unavailable:
            if named:  # a monitor would show an empty store
                raise
    return Text("\r\n".join([_section(title, fields) for title, fields in facts.items() if title in wanted]).encode())


def _may_be_ioredis(client: RedisClient) -> bool:
    """Return whether a client may compare the role in a plain INFO with the role that a sentinel reported.

    ioredis and iovalkey reconnect forever if the two differ, and their older versions send no library name. All other
    clients see every listener as a master, because some refuse to write to a replica and Sentinel clients use ROLE.
    """
    return client.names.get(b"lib-name", b"io").startswith(b"io")


def _eviction_policy(client: RedisClient) -> str:
    """Return the closest Redis policy. Queue libraries check it, so it reports any cache that can have Redis keys."""
    cached = [prefix for quota in client.listener.access.users().quotas if quota.evict for prefix in quota.prefixes]
    evicts = any(prefix.startswith(own) or own.startswith(prefix) for prefix in cached for own in PREFIXES)
    return "allkeys-lfu" if evicts else "noeviction"


def _of_listener(client: RedisClient) -> dict[str, dict[str, object]]:
    listener, address, policy = client.listener, own_address(client), _eviction_policy(client)
    uptime, subscribers = int(listener.clock.seconds() - listener.started_at), listener.shared.channels.subscribers
    return {
        "Server": {
            "redis_version": VERSION,
            "twisted_kv_version": __version__,
            "redis_mode": "standalone",
            "arch_bits": 64,
            "process_id": os.getpid(),
            "run_id": id_of(address).decode(),
            "tcp_port": address.port,
            "uptime_in_seconds": uptime,
            "uptime_in_days": uptime // (24 * 3600),
        },
        "Clients": {
            "connected_clients": len(listener.clients),
            "maxclients": listener.connections_max,
            "blocked_clients": listener.shared.waiters.count,
        },
        "Memory": {"maxmemory_policy": policy, "number_of_cached_scripts": len(listener.scripts)},
        "Persistence": {"loading": 0},
        "Stats": {
            "total_connections_received": listener.accepted,
            "total_commands_processed": listener.commands,
            **({"evicted_keys": 0} if policy == "noeviction" else {}),  # ``twisted-kv quota list`` has the number
            "pubsub_channels": len(subscribers[PLAIN]),
            "pubsub_patterns": len(subscribers[PATTERN]),
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "Cluster": {"cluster_enabled": 0},
        "Keyspace": {},
    }


def _memory(usage: Usage) -> dict[str, object]:
    fields: dict[str, object] = {}
    for name, size in (("used_memory", usage.need_bytes), ("maxmemory", usage.capacity_bytes)):
        fields |= {name: size, f"{name}_human": f"{size / MIB:.2f}M"}
    return fields


async def _keyspace(client: RedisClient, usage: Usage, may_scan: bool) -> dict[str, object]:
    lines: dict[str, object] = {}
    for number, prefix in enumerate(PREFIXES):
        if prefix not in usage.databases:
            continue
        if client.may_read(prefix):
            keys, expiring, left_ms = usage.databases[prefix]
            lines[f"db{number}"] = f"keys={keys},expires={expiring},avg_ttl={max(0, left_ms) // max(1, expiring)}"
        elif may_scan:
            with suppress(NotAuthorized):  # INFO lists only the databases that the user may read
                if keys := await count_keys(client, prefix, usage):
                    lines[f"db{number}"] = f"keys={keys},expires=0,avg_ttl=0"
    return lines


def _section(title: str, fields: Mapping[str, object]) -> str:
    return f"# {title}\r\n" + "".join([f"{name}:{value}\r\n" for name, value in fields.items()])
