"""Copies the keys of a running Redis server, with their expiry times, to a ``--redis`` listener.

The source can be any node of a Redis Cluster, but not a Sentinel. A key that cannot be copied, such as a hash with
expiring fields, is absent from the target afterwards. Copying from a replica that has lost its master counts as a
failure, because the replica may lack keys. Scripts are not copied, since clients load them again.

Expiry times are copied as durations, so that a wrong clock at either end does not delete keys.
"""

import re
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from time import monotonic
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from twisted_kv.common.constants import MIB
from twisted_kv.errors import CommandRefused, Unavailable
from twisted_kv.state_machine.quoting import quote

KEYS_PER_STEP: Final = 500
SLOTS: Final = 16384
TIMEOUT_SECONDS: Final = 60.0

_SCANS: Final = {b"hash": ("HSCAN", "HSET"), b"set": ("SSCAN", "SADD"), b"zset": ("ZSCAN", "ZADD")}

_WORDS_PER_MEMBER: Final = {"HSET": 2, "ZADD": 2, "SADD": 1, "RPUSH": 1}
_TOO_LARGE: Final = re.compile("this would (write|change) |the values that are read and written")
"""The target has not executed the command, and may accept it with fewer members."""
_KEY_TOO_LONG: Final = re.compile(r"the key has \d+ bytes")

Words = Sequence[Any]
Address = tuple[str, int] | None
"""The address of a cluster node, or None for the URL's address."""


class StepSize(NamedTuple):
    """How many members a command adds, and about their size. The target limits what one command writes."""

    members: int = 500
    bytes: int = MIB


STEP_SIZE: Final = StepSize()
SMALL_BYTES: Final = 2 * STEP_SIZE.bytes // KEYS_PER_STEP


@dataclass
class RedisCopied:
    """The result of a copy.

    Attributes:
        problems: a sentence for each key that was not copied, or not completely, and for a source that may lack keys.
    """

    copied: int = 0
    problems: list[str] = field(default_factory=list)


class RedisCopy:
    """Copies keys from the server at ``source_url`` to the server at ``target_url``.

    If the source URL names no database, all databases are copied, and keep their numbers. The nodes of a Redis Cluster
    are read one after another, with the credentials in the source URL. Methods raise CommandRefused or Unavailable.
    ``passwords`` has the passwords for "SOURCE" and "TARGET", which are used if the URL has none.

    Attributes:
        total: the approximate number of keys.
    """

    def __init__(
        self, source_url: str, target_url: str, passwords: Mapping[str, str | None] = {}, step: StepSize = STEP_SIZE
    ) -> None:
        self._step = step
        try:
            import redis
        except ImportError:
            raise CommandRefused("copy-redis needs redis-py: pip install 'twisted-kv[redis]'") from None
        self._redis: Any = redis
        self._passwords = passwords
        self._urls = {"SOURCE": source_url, "TARGET": target_url}
        self._source, self._target = self._connect("SOURCE"), self._connect("TARGET")
        self._result = RedisCopied()
        if b"twisted_kv_version" not in self._ask("TARGET", ["INFO", "server"]):
            raise CommandRefused("TARGET is no server of twisted-kv: name Redis first, and then the port of --redis")
        source, target = (_database_in(url) for url in (source_url, target_url))
        if source is None and target is not None:
            raise CommandRefused("TARGET names a database, so SOURCE must name one too, as in redis://HOST:6379/0")
        facts = self._info()
        self._is_twisted_kv = "twisted_kv_version" in facts
        self._has_expiring_fields = False
        # Each part is a node, its database, and the database of the target.
        self._parts: list[tuple[Address, int, int]] = []
        self.total = 0
        for address in self._find_nodes(facts):
            self._source.close()
            self._source = self._connect("SOURCE", address=address)
            databases = {
                int(name[2:]): text for name, text in self._info("keyspace").items() if re.fullmatch(r"db\d+", name)
            }
            for number in databases if source is None else [source]:
                self._parts.append((address, number, number if target is None else target))
                self.total += int(databases.get(number, "keys=0").split(",")[0][5:])

    def run(self, on_progress: Callable[[int], None], overwrites: bool = False) -> RedisCopied:
        """Copy all keys. Unless ``overwrites`` is set, nothing is copied if the target has any of them."""
        for part in self._parts:
            self._select(*part)
            if self._is_twisted_kv:
                self._check_that_they_differ()
            if not overwrites:
                self._check_that_keys_are_new(part[2])
        for address, source, target in self._parts:
            self._select(address, source, target)
            # Fields can expire from Redis 7.4 on, which counts such hashes. Valkey has its own name for the number.
            counts = self._info("keyspace").get(f"db{source}", "")
            self._has_expiring_fields = bool(re.search("(subexpiry|keys_with_volatile_items)=[1-9]", counts))
            seen = set[bytes]()
            for keys in self._scan():
                self._copy(self._copy_strings([key for key in dict.fromkeys(keys) if key not in seen]))
                seen.update(keys)
                on_progress(self._result.copied)
        return self._result

    def close(self) -> None:
        """Close the connections."""
        self._source.close()
        self._target.close()

    def _select(self, address: Address, source: int, target: int) -> None:
        self.close()
        self._source, self._target = self._connect("SOURCE", source, address), self._connect("TARGET", target)

    def _scan(self) -> Iterator[list[bytes]]:
        """Yield the keys of the source's database, page by page. A key can occur twice."""
        cursor = None
        while cursor != b"0":
            cursor, keys = self._ask("SOURCE", ["SCAN", cursor or 0, "COUNT", KEYS_PER_STEP])
            yield keys

    def _check_that_keys_are_new(self, database: int) -> None:
        if self._ask_all("TARGET", [["DBSIZE"]]) == [0]:
            return
        for keys in self._scan():
            for key, reply in zip(keys, self._ask_all("TARGET", [["EXISTS", key] for key in keys]), strict=True):
                if isinstance(reply, Exception):
                    if isinstance(reply, self._redis.exceptions.NoPermissionError) or _KEY_TOO_LONG.search(str(reply)):
                        continue  # the key is reported when it is copied
                    raise CommandRefused(f"TARGET has refused EXISTS: {reply}")
                if reply == 1:
                    raise CommandRefused(
                        f"database {database} of TARGET already has keys of SOURCE, such as {_shown(key)}; nothing was "
                        "copied. To replace them, as when you repeat a copy, pass --overwrite"
                    )

    def _info(self, *sections: str) -> dict[str, str]:
        lines = self._ask("SOURCE", ["INFO", *sections]).decode(errors="replace").splitlines()
        return dict(line.split(":", 1) for line in lines if ":" in line)

    def _find_nodes(self, facts: dict[str, str]) -> list[Address]:
        """Return the addresses of the servers from which to read the keys.

        Raises CommandRefused for a Sentinel, or for a cluster with unserved slots. For a replica that has lost its
        master, a problem is recorded instead.
        """
        if "sentinel" in (facts.get("redis_mode"), facts.get("server_mode")):
            raise CommandRefused("SOURCE is a Sentinel, which has no keys: name the master")
        if facts.get("cluster_enabled") != "1":
            if facts.get("master_link_status") == "down":
                self._result.problems.append("SOURCE is a replica without contact to its master, so it may lack keys")
            return [None]
        ranges = self._ask("SOURCE", ["CLUSTER", "SLOTS"])
        if lacking := SLOTS - sum(last - first + 1 for first, last, *_ in ranges):
            raise CommandRefused(f"SOURCE is a Redis Cluster in which no node serves {lacking} of the {SLOTS} slots")
        own_host = self._source.connection_pool.connection_kwargs.get("host", "localhost")
        masters = [((host or b"").decode() or own_host, port) for _, _, (host, port, *_), *_ in ranges]
        return [*dict.fromkeys(masters)]

    def _copy_strings(self, keys: list[bytes]) -> list[bytes]:
        """Copy the keys that hold small strings, using few commands.

        Return the keys that still have to be copied, which is all of them if a write failed.
        """
        values, *times = self._ask_all("SOURCE", [["MGET", *keys], *[["PTTL", key] for key in keys]])
        if isinstance(values, Exception):  # such as in a Redis Cluster, whose keys are in different slots
            values = self._ask_all("SOURCE", [["GET", key] for key in keys])
        found = {
            key: (value, left_ms)
            for key, value, left_ms in zip(keys, values, times, strict=True)
            if isinstance(value, bytes) and len(value) <= SMALL_BYTES and isinstance(left_ms, int) and left_ms >= -1
        }
        lasting = [word for key, (value, left_ms) in found.items() if left_ms < 0 for word in (key, value)]
        writes = [["SET", key, value, "PX", max(ms, 1)] for key, (value, ms) in found.items() if ms >= 0]
        replies = self._ask_all("TARGET", [*writes, ["MSET", *lasting]] if lasting else writes)
        if any(isinstance(reply, Exception) for reply in replies):
            return keys
        self._result.copied += len(found)
        return [key for key in keys if key not in found]

    def _copy(self, keys: list[bytes]) -> None:
        if not keys:
            return
        questions = [[name, key] for key in keys for name in ("TYPE", "PTTL")]
        facts, read_at = self._ask_all("SOURCE", questions), monotonic()
        found = [each for each in zip(keys, facts[::2], facts[1::2], strict=True) if each[1] != b"none"]
        pages = self._ask_all("SOURCE", [_read(key, kind, None, self._step) for key, kind, _ in found])
        writes: list[Words] = []
        failed: dict[bytes, str] = {}
        for (key, kind, left_ms), page in zip(found, pages, strict=True):
            if error := next((each for each in (kind, left_ms) if isinstance(each, Exception)), None):
                failed[key] = str(error)
                continue
            writes.append(["DEL", key])
            try:
                steps = (part for whole in self._writes(key, kind, page) for part in _split(whole, self._step))
                for number, words in enumerate(steps):
                    if number and words[0] in _WORDS_PER_MEMBER:
                        self._write(writes, failed)
                        self._add_members(words)
                        continue
                    writes.append(words)
                    if len(writes) >= KEYS_PER_STEP or _size(words) >= self._step.bytes // 2:
                        self._write(writes, failed)
            except self._redis.ResponseError as error:
                failed.setdefault(key, str(error))
            if left_ms >= 0:
                writes.append(["PEXPIRE", key, left_ms - int(1000 * (monotonic() - read_at))])
        self._write(writes, failed)
        self._write([["DEL", key] for key in failed], {})
        self._result.copied += len(found) - len(failed)
        self._result.problems += [f"{_shown(key)} was not copied: {reason}" for key, reason in failed.items()]

    def _writes(self, key: bytes, kind: bytes, page: Any) -> Iterator[Words]:
        """Yield the commands that recreate a key at the target, given the first page of its value."""
        position: Any = 0
        while True:
            if isinstance(page, Exception):
                raise page
            if kind == b"string":
                yield from [] if page is None else [["SET", key, page]]
                return
            if kind in _SCANS:
                position, members = page
                if kind == b"hash" and members and self._has_expiring_fields:
                    self._refuse_expiring_fields(key, members[::2])
                yield from [[_SCANS[kind][1], key, *members[:: -1 if kind == b"zset" else 1]]] if members else []
                if position == b"0":
                    return
            elif kind == b"list":
                position += len(page)
                yield from [["RPUSH", key, *page]] if page else []
                if len(page) < self._step.members:
                    return
            elif kind == b"stream":
                yield from [["XADD", key, id_, *fields] for id_, fields in page]
                if len(page) < self._step.members:
                    yield from self._end_of_stream(key)
                    return
                position = _following(page[-1][0])
            else:
                raise self._redis.ResponseError(f"twisted-kv has no type {kind.decode(errors='replace')}")
            (page,) = self._ask_all("SOURCE", [_read(key, kind, position, self._step)])

    def _refuse_expiring_fields(self, key: bytes, fields: Sequence[bytes]) -> None:
        times = self._ask_source("HPTTL", key, "FIELDS", len(fields), *fields)
        if any(left_ms != -1 for left_ms in times):
            raise self._redis.ResponseError("it has fields that expire, and in twisted-kv only whole keys do")

    def _add_members(self, words: Words) -> None:
        """Send a command that adds members to a collection. If the target rejects it as too large, split it in half.

        The size cannot be checked in advance, because the target also rewrites neighbouring members.
        """
        (reply,) = self._ask_all("TARGET", [words])
        if isinstance(reply, Exception):
            width = _WORDS_PER_MEMBER[words[0]]
            middle = 2 + (len(words) - 2) // width // 2 * width
            if middle == 2 or not _TOO_LARGE.search(str(reply)):
                raise reply
            self._add_members(words[:middle])
            self._add_members([*words[:2], *words[middle:]])

    def _end_of_stream(self, key: bytes) -> Iterator[Words]:
        facts = _as_dict(self._ask_source("XINFO", "STREAM", key))
        if not facts[b"length"]:
            yield ["XADD", key, "MAXLEN", 0, "0-1", "", ""]
        counters = []
        if b"entries-added" in facts:  # from Redis 7.0 on
            counters = ["ENTRIESADDED", facts[b"entries-added"], "MAXDELETEDID", facts[b"max-deleted-entry-id"]]
        yield ["XSETID", key, facts[b"last-generated-id"], *counters]
        for group in self._ask_source("XINFO", "GROUPS", key) if facts[b"groups"] else ():
            yield from self._consumer_group(key, _as_dict(group))

    def _consumer_group(self, key: bytes, facts: dict[bytes, Any]) -> Iterator[Words]:
        """Yield the commands that recreate a group. XCLAIM skips pending entries that were deleted from the stream."""
        name, read = facts[b"name"], facts.get(b"entries-read")
        yield ["XGROUP", "CREATE", key, name, facts[b"last-delivered-id"], "ENTRIESREAD", -1 if read is None else read]
        for consumer in self._ask_source("XINFO", "CONSUMERS", key, name):
            yield ["XGROUP", "CREATECONSUMER", key, name, _as_dict(consumer)[b"name"]]
        start = b"-"
        while page := self._ask_source("XPENDING", key, name, start, "+", self._step.members):
            for id_, owner, idle_ms, count in page:
                yield ["XCLAIM", key, name, owner, 0, id_, "IDLE", idle_ms, "RETRYCOUNT", count, "FORCE", "JUSTID"]
            start = _following(page[-1][0])

    def _ask_source(self, *words: Any) -> Any:
        """Send a command on one key to the source. An error reply is raised, so that the key counts as failed."""
        (reply,) = self._ask_all("SOURCE", [words])
        if isinstance(reply, Exception):
            raise reply
        return reply

    def _write(self, writes: list[Words], failed: dict[bytes, str]) -> None:
        """Send single-key commands to the target, record any errors in ``failed``, and clear ``writes``."""
        for words, reply in zip(writes, self._ask_all("TARGET", writes), strict=True):
            if isinstance(reply, Exception):
                failed.setdefault(words[2 if words[0] == "XGROUP" else 1], str(reply))
        writes.clear()

    def _check_that_they_differ(self) -> None:
        """Refuse to copy a database onto itself, which would delete each key before it is fully read."""
        probe = f"twisted-kv-copy-{secrets.token_hex(8)}"
        self._ask("TARGET", ["SET", probe, "", "EX", 60])
        is_same = self._ask("SOURCE", ["EXISTS", probe])
        self._ask("TARGET", ["DEL", probe])
        if is_same:
            raise CommandRefused("SOURCE and TARGET are the same database")

    def _connect(self, side: str, database: int | None = None, address: Address = None) -> Any:
        redis = self._redis
        # A command that is repeated after a lost connection could add to a list twice.
        options = {
            "protocol": 2,
            "password": self._passwords.get(side),
            "socket_timeout": TIMEOUT_SECONDS,
            "retry": redis.retry.Retry(redis.backoff.NoBackoff(), 0),
        }
        try:
            client = redis.from_url(self._urls[side], **options)
        except ValueError as error:
            raise CommandRefused(f"{side} is no URL such as redis://HOST:6379: {error}") from None
        if database is not None:
            client.connection_pool.connection_kwargs["db"] = database
        if address is not None and "path" not in client.connection_pool.connection_kwargs:
            client.connection_pool.connection_kwargs.update(host=address[0], port=address[1])
        elif address is not None:
            raise CommandRefused("SOURCE is a node of a Redis Cluster: name it by its host and port")
        client.response_callbacks.clear()
        return client

    def _ask(self, side: str, words: Words) -> Any:
        (reply,) = self._ask_all(side, [words])
        if isinstance(reply, Exception):
            raise CommandRefused(f"{side} has refused {words[0]}: {reply}")
        return reply

    def _ask_all(self, side: str, commands: Sequence[Words]) -> list[Any]:
        """Pipeline commands and return their replies. Errors are returned as exceptions."""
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


def _read(key: bytes, kind: bytes, position: Any, step: StepSize) -> Words:
    """Return the command that reads a page of a value. A ``position`` of None reads the first page."""
    if kind in _SCANS:
        return [_SCANS[kind][0], key, position or 0, "COUNT", step.members]
    if kind == b"list":
        return ["LRANGE", key, position or 0, (position or 0) + step.members - 1]
    if kind == b"stream":
        return ["XRANGE", key, position or "-", "+", "COUNT", step.members]
    return ["GET" if kind == b"string" else "TYPE", key]


def _split(words: Words, step: StepSize) -> Iterator[Words]:
    """Split a command that adds many members into commands of at most one step.

    A member that exceeds the size limit gets its own command.
    """
    width = _WORDS_PER_MEMBER.get(words[0], len(words))
    first, size = 2, 0
    for place in range(2, len(words), width):
        size += (own := _size(words[place : place + width]))
        if place > first and (size > step.bytes or place - first >= width * step.members):
            yield [*words[:2], *words[first:place]]
            first, size = place, own
    yield [*words[:2], *words[first:]]


def _following(id_: bytes) -> bytes:
    """Return the stream ID that follows ``id_``, because Redis before 6.2 has no exclusive ranges."""
    milliseconds, _, sequence = id_.partition(b"-")
    return b"%d-%d" % divmod((int(milliseconds) << 64) + int(sequence) + 1, 1 << 64)


def _as_dict(words: Words) -> dict[bytes, Any]:
    return dict(zip(words[::2], words[1::2], strict=True))


def _size(words: Words) -> int:
    return sum(len(word) for word in words if isinstance(word, bytes))


def _database_in(url: str) -> int | None:
    parts = urlsplit(url)
    named = [parts.path.strip("/"), *[word[3:] for word in parts.query.split("&") if word.startswith("db=")]]
    return next((int(text) for text in reversed(named) if text.isdecimal()), None)


def _shown(key: bytes) -> str:
    return quote(key.decode(errors="backslashreplace"))
