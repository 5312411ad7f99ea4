"""Target "redis": the parser of Redis' requests, and the commands on keys with any arguments.

The parser raises only ProtocolError, and its result depends neither on where the stream is cut nor on hiredis. A
command returns a reply that can be encoded, and changes nothing if that is an error.
"""

from contextlib import suppress
from random import Random
from types import CoroutineType, SimpleNamespace
from typing import Any

from tests.fuzz.fuzz_servers import Finding
from tests.fuzz.fuzz_targets import Target, Verdict
from tests.fuzz.fuzz_values import mutate, one_of, up_to
from twisted_kv.common.constants import VALUE_BYTES_DEFAULT
from twisted_kv.errors import BadRequest
from twisted_kv.listeners.access.control import Login
from twisted_kv.listeners.redis.commands.known_scripts import SCRIPTS
from twisted_kv.listeners.redis.commands.table import make_job, unknown_command
from twisted_kv.listeners.redis.cursors import Cursors
from twisted_kv.listeners.redis.dispatch import COMMANDS
from twisted_kv.listeners.redis.execution.commits import ViewChanges
from twisted_kv.listeners.redis.execution.jobs import without_waiting
from twisted_kv.listeners.redis.execution.view import Found, View
from twisted_kv.listeners.redis.patterns import Pattern
from twisted_kv.listeners.redis.replies import RedisError, encode, translated
from twisted_kv.listeners.redis.requests import HIREDIS, ProtocolError, RequestParser
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.stored_keys import Item
from twisted_kv.state_machine.redis_values.tree import NotRead

NOW = 1_800_000_000_000
STRINGS = {"a": Item(b"1"), "b": Item(b"\xff", NOW + 5000), "c": Item(b"1e999", 2**63 - 1)}
COLLECTIONS = (
    b"HSET h a 1 b x",
    b"RPUSH l a 1 a",
    b"SADD s a 1",
    b"ZADD z 1 a inf b -2 c",
    b"XADD x 1-1 a 1",
    b"PFADD p a",
)
WORDS = (
    *b"a b c d h l s z x p h l s z x 0 1 1 2".split(),
    *b"0 1 2 -1 9999 9223372036854775807 -9223372036854775808 1e9999 -1e-9999 .5 inf NX XX GT".split(),
    *b"""GET EX PXAT KEEPTTL PERSIST DB REPLACE *[a-\\ *a*?[^]* "a\\x41" 'a'b""".split(),
    *b"LEFT MIN COUNT RANK LIMIT BYSCORE BYLEX REV WITHSCORES WEIGHTS INCR MAXLEN MINID ~ * - + (1 [a 1-* $".split(),
    *b"STREAMS BLOCK STREAM BY ALPHA STORE *->a FROMMEMBER FROMLONLAT BYRADIUS BYBOX km ANY SET i64 u3 BIT NOT".split(),
    *(b"", b"\r\n", b"9" * 5000),
)
OTHER_TYPES = (
    *(b"*0", b"*-1", b"*1", b"*99", b"*99999999999", b"$-1", b"$99999999999", b":1", b"+a", b"-a", b"_", b"#f", b"#t"),
    *(b",1.5", b"(1", b"%1", b"~1", b">1", b"|1", b"=5\r\ntxt:a", b"!1\r\na", b"%1\r\n*1\r\n:1\r\n:1"),
)
"""Parts of replies, which hiredis accepts."""


class Redis(Target):
    """Streams of requests."""

    name = "redis"
    share = 0.1
    inputs_per_run = 20_000

    def draw(self, random: Random) -> list[Any]:
        data = b"".join([_draw_request(random) for _ in range(1 + up_to(random, 3))])
        return [mutate(random, data) if random.random() < 0.3 else data, 1 + up_to(random, 40)]

    def feed(self, given: list[Any]) -> Verdict:
        data, step = given
        whole = requests, refused = _parse(data, None, len(data) or 1)
        for module, size in ((None, 1), (None, step), (HIREDIS, step), (HIREDIS, len(data) or 1)):
            other = _parse(data, module, size if len(data) < 3000 else max(size, 777))
            if repr(other) != repr(whole):
                raise Finding(f"whole: {whole!r}; in pieces of {size} with {module}: {other!r}")
        for request in requests:
            _execute(request)
        return Verdict(bool(requests), refused.partition(",")[0] or ("parsed" if requests else "waits for more"))


def _draw_request(random: Random) -> bytes:
    name, command = one_of(random, [*COMMANDS.items()])
    count = abs(command.arity) - 1 + (up_to(random, 6) if command.arity < 0 else 0)
    words = [name, *[one_of(random, WORDS) for _ in range(count)]]
    if name == b"evalsha":
        digest, script = one_of(random, [*SCRIPTS.items()])
        keys = [one_of(random, WORDS[:4]) for _ in range(script.key_count)]
        words = [name, digest, b"%d" % len(keys), *keys, *[one_of(random, WORDS) for _ in range(script.argument_count)]]
    if random.random() < 0.15:
        return b" ".join(words) + b"\r\n"
    lines = [b"*%d" % len(words), *[b"$%d\r\n%b" % (len(word), word) for word in words]]
    if random.random() < 0.15:
        lines[random.randrange(len(lines))] = one_of(random, OTHER_TYPES)
    return b"\r\n".join([*lines, b""])


def _parse(data: bytes, module: Any, step: int) -> tuple[list[list[bytes]], str]:
    parser, requests = RequestParser(module), []
    try:
        for start in range(0, len(data), step):
            parser.feed(data[start : start + step])
            while taken := parser.take():
                requests += taken
    except ProtocolError as error:
        return requests, str(error)
    return requests, ""


class _Source:
    """The source of a view: these keys, and no other."""

    def __init__(self, items: dict[str, Any]) -> None:
        self._items = items

    async def read_keys(self, keys: list[str], now: int) -> tuple[Found, bool]:
        return {key: (2, self._items[key]) if key in self._items else (0, None) for key in keys}, True

    def guess_key(self, key: str, now: int) -> None:
        return None

    def value_bytes_max(self) -> int:
        return VALUE_BYTES_DEFAULT


def _reply(request: list[bytes], view: View) -> Any:
    job, before = make_job(COMMANDS[request[0].lower()], request, CLIENT), {**view.changes}
    while True:
        try:
            return job.reply(view)
        except NotRead:
            if view.changes != before:
                raise Finding(f"{request!r} changes {view.changes} before it has read its keys") from None
        with suppress(StopIteration):
            view.load().send(None)


def _make_items() -> dict[str, Any]:
    view = View(_Source({}), NOW)
    for request in map(bytes.split, COLLECTIONS):
        _reply(request, view)
    return {f"redis:{key}": item for key, item in STRINGS.items()} | view.changes


_SHARED = SimpleNamespace(channels=SimpleNamespace(receivers=lambda *_: ()))
_LISTENER = SimpleNamespace(cursors=Cursors(), scripts=SimpleNamespace(get=lambda *_: None), shared=_SHARED)
CLIENT = RedisClient(_LISTENER, 1, None, None, print, print, login=Login(""))
ITEMS = _make_items()


def _execute(request: list[bytes]) -> None:
    view = View(_Source(ITEMS), NOW)
    try:
        reply = _reply(request, view) if request[0].lower() in COMMANDS else unknown_command(request)
        Pattern(request[-1]).matches(request[0])
    except (RedisError, BadRequest) as error:
        encode(translated(error), 2)
        return
    if type(reply) is CoroutineType:  # it would start Lua
        reply.close()
        return
    encoded = encode(without_waiting(reply), 2)
    encode(without_waiting(reply), 3)
    ViewChanges(view, b"")
    if isinstance(reply, RedisError):
        if encoded.count(b"\n") != 1:
            raise Finding(f"an error of several lines: {encoded!r}")
        # As in Redis, a script keeps the changes before its error.
        if view.changes and not request[0].lower().startswith(b"eval"):
            raise Finding(f"{request!r} fails with {reply}, and changes {view.changes}")
