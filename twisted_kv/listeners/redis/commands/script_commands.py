"""EVAL, EVALSHA and SCRIPT (https://redis.io/docs/latest/develop/programmability/eval-intro/).

A script runs in another process (redis/lua/processes), and its commands act on the view of its job
(redis/commands/script_runs). So it is atomic as a MULTI is, and it runs again after a conflict.

A script may compute for 4 s. Each command that it calls adds 0.5 ms to the time that is left, up to those 4 s, and
waits for the store do not count. Unlike in Redis, a read-only script gets an error only for a command that would really
change or publish something, and an error in ``return redis.call(…)`` has no line number.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from twisted_kv.common.constants import MIB
from twisted_kv.listeners.redis.arguments import integer
from twisted_kv.listeners.redis.commands.known_scripts import SCRIPTS
from twisted_kv.listeners.redis.commands.script_runs import run_script
from twisted_kv.listeners.redis.execution.jobs import Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.lua.processes import HAS_LUA, ScriptCall
from twisted_kv.listeners.redis.replies import OK, RedisError, Reply, shown
from twisted_kv.listeners.redis.state import RedisClient

SCRIPT_BYTES_MAX: Final = 1 * MIB
NO_LUA: Final = "ERR this script needs Lua, which the server lacks: pip install 'twisted-kv[redis]'"

_SHEBANG: Final = re.compile(rb"#!(.*)")
_FLAGS: Final = {b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}


def evaluate(
    has_text: bool, only_reads: bool, client: RedisClient, view: View, script: bytes, number: bytes, *words: bytes
) -> Reply:
    """EVAL, EVALSHA, EVAL_RO and EVALSHA_RO script count key… argument…"""
    count, digest = integer(number), _digest_of(script) if has_text else script.lower()
    if count > len(words):
        raise RedisError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise RedisError("ERR Number of keys can't be negative")
    keys = [client.key(word) for word in words[:count]]
    view.require(keys)
    known, text = SCRIPTS.get(digest), script if has_text else client.listener.scripts.get(client.caller, digest)
    if known is not None and (count, len(words) - count) == known[1:] and not only_reads:
        return known.run(view, *keys, *words[count:])
    if text is None:
        raise RedisError("NOSCRIPT No matching script. Please use EVAL.")
    return _run(client, view, ScriptCall(digest, text, words[:count], words[count:]), only_reads)


async def load(client: RedisClient, text: bytes) -> Reply:
    """SCRIPT LOAD text"""
    digest = _digest_of(text)
    if digest not in SCRIPTS:
        await _compile(client, digest, text)
    client.listener.scripts.load(client.caller, digest, text)
    return digest


def exists(client: RedisClient, *digests: bytes) -> Reply:
    """SCRIPT EXISTS digest…"""
    loaded = client.listener.scripts
    return [int(each in SCRIPTS or loaded.get(client.caller, each) is not None) for each in map(bytes.lower, digests)]


def flush(client: RedisClient, *words: bytes) -> Reply:
    """SCRIPT FLUSH [ASYNC | SYNC]"""
    if [*map(bytes.upper, words)] not in ([], [b"ASYNC"], [b"SYNC"]):
        raise RedisError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    client.listener.scripts.flush(client.caller)
    return OK


def kill(client: RedisClient) -> Reply:
    """SCRIPT KILL"""
    if not client.listener.lua.kill(client.caller):
        raise RedisError("NOTBUSY No scripts in execution right now.")
    return OK


def _digest_of(text: bytes) -> bytes:
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()


async def _compile(client: RedisClient, digest: bytes, text: bytes) -> bool:
    """Compile a script to check it, unless it is already stored. Return whether it is new."""
    if client.listener.scripts.get(client.caller, digest) is not None:
        return False
    if not HAS_LUA:
        raise RedisError(NO_LUA)
    if len(text) > SCRIPT_BYTES_MAX:
        raise RedisError(f"ERR the script has {len(text)} bytes, the limit is {SCRIPT_BYTES_MAX}")
    _flags_of(text)
    await client.listener.lua.compile(client.caller, digest, text)
    return True


def _flags_of(text: bytes) -> set[bytes]:
    """Return the flags in a first line such as ``#!lua flags=no-writes``."""
    shebang = _SHEBANG.match(text)
    if shebang is None:
        return set()
    engine, *options = shebang[1].split() or [b""]
    if engine != b"lua":
        raise RedisError(f"ERR Unexpected engine in script shebang: #!{shown(engine)}")
    for option in options:
        if not option.startswith(b"flags="):
            raise RedisError(f"ERR Unknown lua shebang option: {shown(option)}")
    flags = {flag for option in options for flag in option.removeprefix(b"flags=").split(b",") if flag}
    if flags - _FLAGS:
        raise RedisError(f"ERR Unexpected flag in script shebang: {shown(min(flags - _FLAGS))}")
    return flags


async def _run(client: RedisClient, view: View, script: ScriptCall, only_reads: bool) -> Reply:
    if await _compile(client, script.digest, script.text):
        client.listener.scripts.cache(client.caller, script.digest, script.text)
    only_reads = only_reads or b"no-writes" in _flags_of(script.text)
    return await run_script(client, view, script, only_reads)


COMMANDS: Final[dict[bytes, Command]] = {
    b"eval": Command(partial(evaluate, True, False), -3, None),
    b"eval_ro": Command(partial(evaluate, True, True), -3, None),
    b"evalsha": Command(partial(evaluate, False, False), -3, None),
    b"evalsha_ro": Command(partial(evaluate, False, True), -3, None),
}
SUBCOMMANDS: Final[Mapping[bytes, tuple[Callable[..., Reply], int]]] = {
    b"load": (load, 3),
    b"exists": (exists, -3),
    b"flush": (flush, -2),
    b"kill": (kill, 2),
}
"""The subcommands of SCRIPT."""
