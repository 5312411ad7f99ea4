"""The commands about the connection and the server, which clients send when they connect."""

import secrets
from collections.abc import Callable, Mapping
from typing import Final

from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.redis.arguments import integer
from twisted_kv.listeners.redis.commands import client_commands, discovery_commands
from twisted_kv.listeners.redis.commands.client_commands import DEFAULT_USER, user_name
from twisted_kv.listeners.redis.commands.info_commands import VERSION, get_settings
from twisted_kv.listeners.redis.commands.key_commands import database_of
from twisted_kv.listeners.redis.replies import OK, SYNTAX, RedisError, Reply, shown
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.transport.rate_limit import client_network

WRONG_SECRET: Final = "WRONGPASS invalid username-password pair or user is disabled."
_NO_SECRET: Final = (
    "ERR AUTH <password> called without any password configured for the default user. "
    "Are you sure your configuration is correct?"
)
"""This must match Redis's error exactly, because redis-py compares the whole message."""


async def hello(client: RedisClient, *words: bytes) -> Reply:
    """HELLO [version [AUTH user secret] [SETNAME name]]"""
    protocol = integer(words[0], "ERR Protocol version is not an integer or out of range") if words else client.protocol
    if protocol not in (2, 3):
        raise RedisError("NOPROTO unsupported protocol version")
    options: dict[bytes, tuple[bytes, ...]] = {}
    place = 1
    while place < len(words):
        length = {b"AUTH": 3, b"SETNAME": 2}.get(words[place].upper(), len(words))
        if place + length > len(words):
            raise RedisError(f"ERR Syntax error in HELLO option '{shown(words[place])}'")
        options[words[place].upper()] = words[place + 1 : place + length]
        place += length
    if b"AUTH" in options:
        await auth(client, *options[b"AUTH"])
    if client.login is None:
        raise client.refuse_unknown()
    if b"SETNAME" in options:
        client_commands.set_name(client, *options[b"SETNAME"])
    client.protocol = protocol
    facts = {b"server": b"redis", b"version": VERSION.encode(), b"proto": protocol, b"id": client.id}
    return facts | {b"mode": b"standalone", b"role": b"master", b"modules": []}


async def auth(client: RedisClient, *words: bytes) -> Reply:
    """AUTH [user] secret"""
    access = client.listener.access
    if len(words) > 2:
        raise RedisError(SYNTAX)
    if len(words) == 1 and not access.is_enabled:
        raise RedisError(_NO_SECRET)
    name, secret = (DEFAULT_USER, *words)[-2:]
    try:
        if access.is_enabled:
            texts = name.decode(errors="replace"), secret.decode(errors="surrogateescape")
            client.login = await access.log_in("redis", client_network(client.peer), *texts)
            # RESP3 lets a subscriber change its user. It must not stay subscribed without receiving messages.
            client.is_leaving |= not client.may_keep_waiting(access.users())
        elif name != DEFAULT_USER:
            raise RedisError(WRONG_SECRET)
    except NotAuthorized:
        raise RedisError(WRONG_SECRET) from None
    return OK


def select(client: RedisClient, number: bytes) -> Reply:
    """SELECT number"""
    client.database = database_of(number)
    return OK


def quit_(client: RedisClient, *_: bytes) -> Reply:
    """QUIT"""
    client.is_leaving = True
    return OK


def reset(client: RedisClient) -> Reply:
    """RESET"""
    client.login, client.database, client.protocol = client.certified, 0, 2
    client.multi, client.watched = None, {}
    client.replies_to_skip, client.is_cut_last = 0, False
    client.unsubscribe_all()
    client.names.pop(b"name", None)
    return "RESET"


def wait(client: RedisClient, replicas: bytes, timeout: bytes) -> Reply:
    """WAIT replicas timeout. Returns 0 immediately: writes are already on a majority, and ROLE lists no replicas."""
    integer(replicas)
    integer(timeout, "ERR timeout is not an integer or out of range")
    return 0


def make_password(client: RedisClient, *words: bytes) -> Reply:
    """ACL GENPASS [bits]"""
    bits = integer(b" ".join(words)) if words else 256
    if not 0 < bits <= 4096:
        raise RedisError("ERR a password has 1 to 4096 bits")
    return secrets.token_hex(512)[: (bits + 3) // 4].encode()


SUBCOMMANDS: Final[Mapping[bytes, Mapping[bytes, tuple[Callable[..., Reply], int]]]] = {
    b"client": client_commands.SUBCOMMANDS,
    b"acl": {b"whoami": (user_name, 2), b"genpass": (make_password, -2)},
    b"config": {b"get": (get_settings, -3)},
    **discovery_commands.SUBCOMMANDS,
    b"function": {b"flush": (lambda client, *_: OK, -2)},
}
"""Maps command → subcommand → the handler, which takes the client and the arguments, and its arity."""
