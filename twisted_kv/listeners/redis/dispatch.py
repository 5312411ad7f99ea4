"""Executes the requests of a client in their order.

Consecutive commands on keys are executed together. Any other command waits for the preceding ones.
"""

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from inspect import iscoroutine
from itertools import chain, islice
from typing import Final

from twisted.internet.defer import CancelledError

from twisted_kv.listeners.redis.commands import channel_commands as channels
from twisted_kv.listeners.redis.commands import connection_commands as connection
from twisted_kv.listeners.redis.commands import database_commands as database
from twisted_kv.listeners.redis.commands import discovery_commands, info_commands
from twisted_kv.listeners.redis.commands import script_commands as scripts
from twisted_kv.listeners.redis.commands import transaction_commands as transaction
from twisted_kv.listeners.redis.commands.group_commands import XGROUP_ARITIES, check_subcommand
from twisted_kv.listeners.redis.commands.key_places import fixed_places, flags_of, keys_in
from twisted_kv.listeners.redis.commands.stream_info import XINFO_ARITIES
from twisted_kv.listeners.redis.commands.string_commands import put_all
from twisted_kv.listeners.redis.commands.table import (
    DATA_COMMANDS,
    NESTED_COMMANDS,
    check_arity,
    make_job,
    unknown_command,
)
from twisted_kv.listeners.redis.execution.jobs import Blocked, Command, QueuedCommand
from twisted_kv.listeners.redis.execution.returned_pops import POP_COMMANDS
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import OK, RedisError, Reply, shown, translated, wrong_arity
from twisted_kv.listeners.redis.requests import Request
from twisted_kv.listeners.redis.state import Multi, RedisClient
from twisted_kv.listeners.redis.store import SHARED_BYTES_MAX, RedisStore

COMMANDS: Final[Mapping[bytes, Command]] = {**DATA_COMMANDS, **scripts.COMMANDS}
"""The commands that run on a view."""
SUBCOMMANDS: Final = {**connection.SUBCOMMANDS, b"script": scripts.SUBCOMMANDS, b"pubsub": channels.SUBCOMMANDS}
TOGETHER_MAX: Final = 256
"""The maximum number of keys in a client's running commands, which limits the memory for replies."""

_GET: Final = (b"GET", b"get")
_SET: Final = (b"SET", b"set")
_WITHOUT_LOGIN: Final = (b"auth", b"hello", b"quit", b"reset")
_IN_MULTI: Final = (b"exec", b"discard", b"multi", b"watch", b"quit", b"reset")
_WHILE_SUBSCRIBED: Final = (b"quit", b"reset", *channels.SUBSCRIPTION_COMMANDS)
_QUEUED_AS_THEY_ARE: Final = (b"info", b"command", b"config", b"pubsub", b"script")
"""Commands that can be part of a MULTI although they use no view. Repeating them is harmless."""
_SUBCOMMAND_ARITIES: Final = {b"xgroup": XGROUP_ARITIES, b"xinfo": XINFO_ARITIES}
_OF_HTTP: Final = (b"post", b"host:")
"""Words that identify an HTTP request. A web page could make a local browser send one that contains commands."""


async def execute_next(client: RedisClient, requests: deque[Request]) -> list[Reply]:
    """Dequeue and execute one or more requests, and return their replies.

    A reply that is an exception other than a RedisError means that the command's outcome is unknown.
    """
    count = len(requests)
    try:
        command = COMMANDS.get(name := requests[0][0].lower())
        client.command = name if command is not None or name in OTHER_COMMANDS else b"NULL"
        if command is None or client.login is None or client.multi is not None or _only_listens(client):
            return await _execute_others(client, requests)
        with client.using_store() as store:
            if command.can_block and not _is_plain_xread(requests[0]):
                return await _execute_blocking(client, store, _job_of(command, name, requests.popleft(), client))
            if keys := _take_gets(client, requests):
                return await store.get_all(keys)
            is_shared = sum(map(len, chain.from_iterable(islice(requests, TOGETHER_MAX)))) <= SHARED_BYTES_MAX
            if (sets := _merge_sets(client, requests)) is not None:
                (reply,) = await store.execute([sets], is_shared)
                # A refused batch wrote nothing. The refusal may concern only one SET, so run them separately below.
                if type(reply) is not RedisError or reply.code == "TRYAGAIN":
                    for _ in sets.keys:
                        requests.popleft()
                    return [reply] * len(sets.keys)
            jobs = _take_jobs(client, requests)
            if name == b"mget" and len(jobs) == 1:
                return await store.mget(jobs[0], is_shared)
            return await store.execute(jobs, is_shared)
    except Exception as error:
        if len(requests) == count:
            _take_jobs(client, requests)
        return [translated(error)] * (count - len(requests))


def _only_listens(client: RedisClient) -> bool:
    """Return whether a client is a RESP2 subscriber, which cannot distinguish messages from other replies."""
    return bool(client.subscriptions) and client.protocol == 2


def _is_plain_xread(request: Request) -> bool:
    return request[0].lower() in (b"xread", b"xreadgroup") and b"block" not in map(bytes.lower, request)


async def _execute_blocking(client: RedisClient, store: RedisStore, job: QueuedCommand) -> list[Reply]:
    if client.has_ended:
        raise CancelledError
    client.is_blocked = True
    try:
        (reply,) = replies = await store.execute([QueuedCommand(_try_before_waiting, (job,), job.keys)])
        if type(reply) is not Blocked:
            return replies
        client.waiter = waiter = client.listener.shared.waiters.add(store, reply, client.has_valid_login)
        # The keys of the job include the destination of a move. A job that finds its own keys lists only the prefix.
        client.written_keys = () if reply.only_reads else {*reply.keys, *job.keys} - {client.prefix}
        client.on_waiting()
        return await waiter.done
    finally:
        client.is_blocked, client.waiter, client.written_keys = False, None, ()


def _try_before_waiting(view: View, job: QueuedCommand) -> Reply:
    """Run a blocking command once. If it finds nothing, do not make the transaction depend on its keys.

    The waiter reads them again anyway. Otherwise each poll of keys in several groups would be a two-phase commit.
    """
    used = {**view.used}
    reply = job.reply(view)
    if type(reply) is Blocked:
        view.used = used
        view.require_read(reply.keys)  # a wait could end before a wrong guess is noticed
    return reply


def _take_gets(client: RedisClient, requests: deque[Request]) -> list[str]:
    """If the next requests are all GET, dequeue them and return their keys. Otherwise return an empty list."""
    prefix, count = client.prefix, min(len(requests), TOGETHER_MAX)
    for words in islice(requests, count):
        if words[0] not in _GET or len(words) != 2:
            return []
    return [prefix + requests.popleft()[1].decode("latin-1") for _ in range(count)]


def _merge_sets(client: RedisClient, requests: deque[Request]) -> QueuedCommand | None:
    """Return one job for the next requests if they are all plain SETs, or None otherwise."""
    if len(requests) < 2:
        return None
    prefix, keys, values = client.prefix, [], []
    for words in islice(requests, TOGETHER_MAX):
        if words[0] not in _SET or len(words) != 3:
            return None
        keys.append(prefix + words[1].decode("latin-1"))
        values.append(words[2])
    return QueuedCommand(put_all, (keys, values), keys)


def _take_jobs(client: RedisClient, requests: deque[Request]) -> list[QueuedCommand]:
    jobs: list[QueuedCommand] = []
    keys = 0
    while requests and keys < TOGETHER_MAX and (command := COMMANDS.get(name := requests[0][0].lower())) is not None:
        if command.can_block and jobs:
            break
        try:
            job = _job_of(command, name, requests.popleft(), client)
        except RedisError as error:
            job = _constant(error)
        jobs.append(job)
        keys += len(job.keys)
    return jobs


def _job_of(command: Command, name: bytes, request: Request, client: RedisClient) -> QueuedCommand:
    job = make_job(command, request, client)
    return client.unsent_pops.track(job) if name in POP_COMMANDS and not client.replies_to_skip else job


def _constant(reply: Reply) -> QueuedCommand:
    return QueuedCommand(lambda view: reply, ())


async def _execute_others(client: RedisClient, requests: deque[Request]) -> list[Reply]:
    """Execute one request. Within a MULTI, continue up to EXEC, so that all replies share a packet."""
    replies: list[Reply] = []
    while True:
        try:
            replies += await _execute_one(client, requests.popleft())
        except Exception as error:
            replies.append(translated(error))
        if client.multi is None or client.is_leaving or not requests:
            return replies


async def _execute_one(client: RedisClient, request: Request) -> list[Reply]:
    name = request[0].lower()
    if name in _OF_HTTP:
        client.is_leaving = True
        return []
    if client.login is None and name not in _WITHOUT_LOGIN:
        raise client.refuse_unknown()
    if _only_listens(client) and name not in _WHILE_SUBSCRIBED:
        return [_answer_subscriber(name, request)]
    try:
        if client.multi is not None and name not in _IN_MULTI:
            return [_queue(client.multi, request)]
        run = _find(request)
    except RedisError as error:
        if name == b"exec":
            client.multi, client.watched = None, {}
            raise RedisError(f"EXECABORT Transaction discarded because of: {str(error)[4:]}") from None
        if client.multi is not None:
            client.multi.is_refused = True
        raise
    reply = run(client, *request[1:])
    return [await reply if iscoroutine(reply) else reply]


def _answer_subscriber(name: bytes, request: Request) -> Reply:
    if name == b"ping":
        return [b"pong", b"".join(request[1:])] if len(request) < 3 else wrong_arity("ping")
    if name not in COMMANDS:
        _find(request)
    return RedisError(
        f"ERR Can't execute '{shown(name)}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed "
        "in this context"
    )


def _queue(multi: Multi, request: Request) -> Reply:
    name, client = request[0].lower(), multi.client
    if (command := COMMANDS.get(name) or NESTED_COMMANDS.get(name)) is not None:
        job = make_job(command, request, client)
        if name in _SUBCOMMAND_ARITIES:
            check_subcommand(name.decode(), _SUBCOMMAND_ARITIES[name], request[1], len(request))
    elif (run := _find(request)) is connection.select:
        multi.client = replace(client)
        try:
            job = _constant(run(multi.client, request[1]))
        except RedisError as error:
            job = _constant(error)
    elif run is transaction.unwatch:
        job = _constant(OK)
    elif name in _QUEUED_AS_THEY_ARE:
        job = QueuedCommand(lambda view: run(client, *request[1:]), ())
    else:
        raise RedisError("ERR Command not allowed inside a transaction")
    size = multi.size + sum(map(len, request)) + 100 * len(request)
    if size > (bytes_max := client.listener.shared.settings.multi_bytes_max):
        raise RedisError(f"ERR the transaction has more than {bytes_max} bytes")
    multi.jobs.append(job)
    multi.size = size
    return "QUEUED"


def _find(request: Request) -> Callable[..., Reply]:
    if request[0].lower() not in OTHER_COMMANDS:
        raise unknown_command(request)
    run, arity = OTHER_COMMANDS[request[0].lower()]
    check_arity(request, arity)
    return run


def _run_subcommand(name: bytes, client: RedisClient, subcommand: bytes, *words: bytes) -> Reply:
    if subcommand.lower() not in SUBCOMMANDS[name]:
        served = ", ".join(map(shown, SUBCOMMANDS[name])).upper()
        raise RedisError(f"ERR unknown subcommand '{shown(subcommand)}'. twisted-kv has {shown(name).upper()} {served}")
    run, arity = SUBCOMMANDS[name][subcommand.lower()]
    client.command = b"%b|%b" % (name, subcommand.lower())
    check_arity([b"%b|%b" % (name, subcommand), subcommand, *words], arity)
    return run(client, *words)


def _describe_commands(client: RedisClient, subcommand: bytes = b"info", *words: bytes) -> Reply:
    """COMMAND [COUNT | INFO [name…] | GETKEYS command argument…]"""
    arities = {name: arity for name, (_, arity) in OTHER_COMMANDS.items()}
    arities |= {name: command.arity for name, command in COMMANDS.items()}
    if subcommand.lower() == b"count":
        return len(arities)
    if subcommand.lower() == b"getkeys":
        name = words[0].lower() if words else b""
        if name not in arities:
            raise RedisError("ERR Invalid command specified")
        check_arity([*words], arities[name])
        return [*keys_in(words, COMMANDS.get(name))]
    if subcommand.lower() != b"info":
        raise RedisError(f"ERR unknown subcommand '{shown(subcommand)}'. twisted-kv has COMMAND COUNT, GETKEYS, INFO")
    return [
        [name, arities[name], flags_of(name), *fixed_places(name, COMMANDS.get(name)), [], [], [], []]
        if name in arities
        else None
        for name in map(bytes.lower, words or arities)
    ]


OTHER_COMMANDS: Final[Mapping[bytes, tuple[Callable[..., Reply], int]]] = {
    b"hello": (connection.hello, -1),
    b"auth": (connection.auth, -2),
    b"select": (connection.select, 2),
    b"quit": (connection.quit_, -1),
    b"reset": (connection.reset, 1),
    b"info": (info_commands.info, -1),
    # Clients for clusters send these to a replica. Every listener serves all commands.
    b"readonly": (lambda client: OK, 1),
    b"readwrite": (lambda client: OK, 1),
    b"role": (discovery_commands.role, 1),
    b"lastsave": (lambda client: client.listener.shared.background.now() // 1000, 1),  # every write is saved
    b"wait": (connection.wait, 3),
    b"command": (_describe_commands, -1),
    **{name: (partial(_run_subcommand, name), -2) for name in SUBCOMMANDS},
    **channels.SUBSCRIPTION_COMMANDS,
    b"multi": (transaction.multi, 1),
    b"exec": (transaction.exec_, 1),
    b"discard": (transaction.discard, 1),
    b"watch": (transaction.watch, -2),
    b"unwatch": (transaction.unwatch, 1),
    b"keys": (database.keys, 2),
    b"scan": (database.scan, -2),
    b"dbsize": (database.dbsize, 1),
    b"randomkey": (database.randomkey, 1),
    b"flushdb": (database.flushdb, -1),
    b"flushall": (database.flushall, -1),
}
"""Maps each name to its handler, which takes the client and the arguments and can be async, and its arity."""
