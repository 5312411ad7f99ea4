"""The table of commands that run on a view, except scripts, and the errors for unsupported commands."""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from twisted_kv.listeners.redis.commands import (
    bit_commands,
    channel_commands,
    database_commands,
    dump_commands,
    geo_commands,
    hash_commands,
    hyperloglog_commands,
    key_commands,
    list_commands,
    set_commands,
    sort_command,
    sorted_set_commands,
    stream_commands,
    string_commands,
)
from twisted_kv.listeners.redis.execution.channels import PREFIX as CHANNELS
from twisted_kv.listeners.redis.execution.jobs import NO_KEY, ONE_KEY, Command, QueuedCommand
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import RedisError, Reply, shown, wrong_arity
from twisted_kv.listeners.redis.requests import Request
from twisted_kv.listeners.redis.state import RedisClient


def _ping(view: View, *words: bytes) -> Reply:
    if len(words) > 1:
        raise wrong_arity("ping")
    return words[0] if words else "PONG"


def _time(view: View) -> Reply:
    return [b"%d" % (view.now // 1000), b"%d" % (view.now % 1000 * 1000)]


DATA_COMMANDS: Final[Mapping[bytes, Command]] = {
    b"ping": Command(_ping, -1, NO_KEY),
    b"echo": Command(_ping, 2, NO_KEY),
    b"time": Command(_time, 1, NO_KEY),
    **key_commands.COMMANDS,
    **dump_commands.COMMANDS,
    **string_commands.COMMANDS,
    **bit_commands.COMMANDS,
    **hash_commands.COMMANDS,
    **list_commands.COMMANDS,
    **set_commands.COMMANDS,
    **sorted_set_commands.COMMANDS,
    **stream_commands.COMMANDS,
    **sort_command.COMMANDS,
    **geo_commands.COMMANDS,
    **hyperloglog_commands.COMMANDS,
    **channel_commands.COMMANDS,
}
NESTED_COMMANDS: Final[Mapping[bytes, Command]] = {**DATA_COMMANDS, **database_commands.NESTED_COMMANDS}
"""The commands that a script can call."""


def check_arity(request: Request, arity: int) -> None:
    """Raise a RedisError if a request has a wrong number of words."""
    if len(request) != arity and not 0 < -arity <= len(request):
        raise wrong_arity(shown(request[0].lower()))


def make_job(command: Command, request: Request, client: RedisClient) -> QueuedCommand:
    """Return the job for a request of a client; raises RedisError."""
    run, arity, places, _ = command
    if len(request) != arity:
        check_arity(request, arity)
    prefix = client.prefix
    arguments: list[Any] = request[1:]
    if places is ONE_KEY:  # fast path for the general case below
        key = arguments[0] = prefix + request[1].decode("latin-1")
        return QueuedCommand(run, arguments, [key])
    if places is None:
        is_published = request[0].lower() in channel_commands.COMMANDS
        return QueuedCommand(partial(run, client), arguments, [CHANNELS if is_published else prefix])
    stored = arguments[places] = [prefix + word.decode("latin-1") for word in arguments[places]]
    return QueuedCommand(run, arguments, stored)


def unknown_command(request: Request) -> RedisError:
    """Return the error for an unsupported command. Clients recognise the error by its first words.

    >>> unknown_command([b"FCALL", b"f"])
    RedisError("ERR unknown command 'FCALL': twisted-kv has no functions; use EVAL")
    """
    name = shown(request[0])
    if name.lower() in ("fcall", "fcall_ro"):
        return RedisError(f"ERR unknown command '{name}': twisted-kv has no functions; use EVAL")
    arguments = ""
    for word in request[1:]:
        if len(arguments) >= 128:
            break
        arguments += f"'{shown(word)[: 128 - len(arguments)]}' "
    return RedisError(f"ERR unknown command '{name}', with args beginning with: {arguments}")
