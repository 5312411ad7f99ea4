"""Copies the keys of a running Redis, with their deadlines, to the listener of ``--redis``."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import urlsplit

from twisted_kv.errors import CommandRefused, Unavailable
from twisted_kv.state_machine.quoting import quote

KEYS_PER_STEP: Final = 200
MEMBERS_PER_STEP: Final = 500
TIMEOUT_SECONDS: Final = 60.0

_SCANS: Final = {b"hash": ("HSCAN", "HSET"), b"set": ("SSCAN", "SADD"), b"zset": ("ZSCAN", "ZADD")}

Words = Sequence[Any]


@dataclass
class RedisCopied:
    """The result of a copy.

    Attributes:
        problems: a sentence for each key that was not copied, or not completely.
    """

    copied: int = 0
    problems: list[str] = field(default_factory=list)


class RedisCopy:
    """A copy from one URL to another one. Without a database in the first URL, all databases keep their numbers.

    Methods raise CommandRefused and Unavailable.

    Attributes:
        total: about how many keys there are.
    """

    def __init__(self, source_url: str, target_url: str) -> None:
        try:
            import redis
        except ImportError:
            raise CommandRefused("copy-redis needs redis-py: pip install 'twisted-kv[redis]'") from None
        self._redis: Any = redis
        self._urls = {"SOURCE": source_url, "TARGET": target_url}
        self._source, self._target = self._connect("SOURCE"), self._connect("TARGET")
        self._result = RedisCopied()
        if b"twisted_kv_version" not in self._ask("TARGET", ["INFO", "server"]):
            raise CommandRefused("TARGET is no server of twisted-kv: name Redis first, and then the port of --redis")
        lines = self._ask("SOURCE", ["INFO", "keyspace"]).split()
        sizes = {int(name[2:]): int(facts.split(b",")[0][5:]) for name, _, facts in _database_lines(lines)}
        source, target = (_database_in(url) for url in (source_url, target_url))
        if source is None and target is not None:
            raise CommandRefused("TARGET names a database, so SOURCE must name one too, as in redis://HOST:6379/0")
        numbers = sizes if source is None else [source]
        self._databases = {number: number if target is None else target for number in numbers}
        self.total = sum([sizes.get(number, 0) for number in numbers])

    def run(self, on_progress: Callable[[int], None]) -> RedisCopied:
        """Copy all keys; those that exist at the target are replaced."""
        for source, target in self._databases.items():
            self._source.close()
            self._target.close()
            self._source, self._target = self._connect("SOURCE", source), self._connect("TARGET", target)
            self._check_that_they_differ()
            cursor, seen = None, set[bytes]()
            while cursor != b"0":
                cursor, keys = self._ask("SOURCE", ["SCAN", cursor or 0, "COUNT", KEYS_PER_STEP])
                self._copy([key for key in dict.fromkeys(keys) if key not in seen])
                seen.update(keys)
                on_progress(self._result.copied)
        return self._result

    def close(self) -> None:
        """Close the connections."""
        self._source.close()
        self._target.close()

    def _copy(self, keys: list[bytes]) -> None:
        questions = [[name, key] for key in keys for name in ("TYPE", "PTTL")]
        (seconds, microseconds), *facts = self._ask_all("SOURCE", [["TIME"], *questions])
        now = 1000 * int(seconds) + int(microseconds) // 1000
        found = [each for each in zip(keys, facts[::2], facts[1::2], strict=True) if each[1] != b"none"]
        pages = self._ask_all("SOURCE", [_read(key, kind, None) for key, kind, _ in found])
        writes: list[Words] = []
        failed: dict[bytes, str] = {}
        for (key, kind, left_ms), page in zip(found, pages, strict=True):
            writes.append(["DEL", key])
            try:
                for words in self._writes(key, kind, page):
                    writes.append(words)
                    if len(writes) >= KEYS_PER_STEP or len(words) >= MEMBERS_PER_STEP:
                        self._write(writes, failed)
            except self._redis.ResponseError as error:
                failed.setdefault(key, str(error))
            if left_ms >= 0:
                writes.append(["PEXPIREAT", key, now + left_ms])
        self._write(writes, failed)
        self._write([["DEL", key] for key in failed], {})
        self._result.copied += len(found) - len(failed)
        self._result.problems += [f"{_shown(key)} was not copied: {reason}" for key, reason in failed.items()]

    def _writes(self, key: bytes, kind: bytes, page: Any) -> Iterator[Words]:
        """Yield the commands that make a key, given the first page of its value."""
        position: Any = 0
        while True:
            if isinstance(page, Exception):
                raise page
            if kind == b"string":
                yield from [] if page is None else [["SET", key, page]]
                return
            if kind in _SCANS:
                position, members = page
                yield from [[_SCANS[kind][1], key, *members[:: -1 if kind == b"zset" else 1]]] if members else []
                if position == b"0":
                    return
            elif kind == b"list":
                position += len(page)
                yield from [["RPUSH", key, *page]] if page else []
                if len(page) < MEMBERS_PER_STEP:
                    return
            elif kind == b"stream":
                yield from [["XADD", key, id_, *fields] for id_, fields in page]
                if len(page) < MEMBERS_PER_STEP:
                    yield from self._end_of_stream(key)
                    return
                milliseconds, _, sequence = page[-1][0].partition(b"-")
                position = b"%b-%d" % (milliseconds, int(sequence) + 1)
            else:
                raise self._redis.ResponseError(f"twisted-kv has no type {kind.decode(errors='replace')}")
            (page,) = self._ask_all("SOURCE", [_read(key, kind, position)])

    def _end_of_stream(self, key: bytes) -> Iterator[Words]:
        (words,) = self._ask_all("SOURCE", [["XINFO", "STREAM", key]])
        if isinstance(words, Exception):
            raise words
        facts = dict(zip(words[::2], words[1::2], strict=True))
        if facts[b"groups"]:
            self._result.problems.append(f"{_shown(key)} was copied without its consumer groups")
        if not facts[b"length"]:
            yield ["XADD", key, "MAXLEN", 0, "0-1", "", ""]
        yield ["XSETID", key, facts[b"last-generated-id"]]

    def _write(self, writes: list[Words], failed: dict[bytes, str]) -> None:
        """Execute commands, each on the key that is its first argument, and empty the list."""
        for words, reply in zip(writes, self._ask_all("TARGET", writes), strict=True):
            if isinstance(reply, Exception):
                failed.setdefault(words[1], str(reply))
        writes.clear()

    def _check_that_they_differ(self) -> None:
        """Otherwise each key would be deleted before all of it is read."""
        probe = f"twisted-kv-copy-{secrets.token_hex(8)}"
        self._ask("TARGET", ["SET", probe, "", "EX", 60])
        is_same = self._ask("SOURCE", ["EXISTS", probe])
        self._ask("TARGET", ["DEL", probe])
        if is_same:
            raise CommandRefused("SOURCE and TARGET are the same database")

    def _connect(self, side: str, database: int | None = None) -> Any:
        redis = self._redis
        # A command that is repeated after a lost connection could add to a list twice.
        options = {
            "protocol": 2,
            "socket_timeout": TIMEOUT_SECONDS,
            "retry": redis.retry.Retry(redis.backoff.NoBackoff(), 0),
        }
        try:
            client = redis.from_url(self._urls[side], **options)
        except ValueError as error:
            raise CommandRefused(f"{side} is no URL such as redis://HOST:6379: {error}") from None
        if database is not None:
            client.connection_pool.connection_kwargs["db"] = database
        client.response_callbacks.clear()
        return client

    def _ask(self, side: str, words: Words) -> Any:
        (reply,) = self._ask_all(side, [words])
        if isinstance(reply, Exception):
            raise CommandRefused(f"{side} has refused {words[0]}: {reply}")
        return reply

    def _ask_all(self, side: str, commands: Sequence[Words]) -> list[Any]:
        """Return the replies; an error is an exception."""
        pipeline = (self._source if side == "SOURCE" else self._target).pipeline(transaction=False)
        for words in commands:
            pipeline.execute_command(*words)
        try:
            replies: list[Any] = pipeline.execute(raise_on_error=False)
        except (self._redis.AuthenticationError, self._redis.ResponseError) as error:
            raise CommandRefused(f"{side} has refused the connection: {error}") from None
        except self._redis.RedisError as error:
            raise Unavailable(f"{side}: {str(error).rstrip('.')}") from None
        return replies


def _read(key: bytes, kind: bytes, position: Any) -> Words:
    """Return the command that reads a page of a value; ``position`` None: the first one."""
    if kind in _SCANS:
        return [_SCANS[kind][0], key, position or 0, "COUNT", MEMBERS_PER_STEP]
    if kind == b"list":
        return ["LRANGE", key, position or 0, (position or 0) + MEMBERS_PER_STEP - 1]
    if kind == b"stream":
        return ["XRANGE", key, position or "-", "+", "COUNT", MEMBERS_PER_STEP]
    return ["GET" if kind == b"string" else "TYPE", key]


def _database_lines(lines: Sequence[bytes]) -> list[tuple[bytes, bytes, bytes]]:
    return [line.partition(b":") for line in lines if line.startswith(b"db")]


def _database_in(url: str) -> int | None:
    parts = urlsplit(url)
    named = [parts.path.strip("/"), *[word[3:] for word in parts.query.split("&") if word.startswith("db=")]]
    return next((int(text) for text in reversed(named) if text.isdecimal()), None)


def _shown(key: bytes) -> str:
    return quote(key.decode(errors="backslashreplace"))
