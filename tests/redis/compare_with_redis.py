"""Sends the same random commands to Redis and to a kv-node, and compares the replies.

    python tests/redis/compare_with_redis.py --seed 7 --rounds 3000

It needs redis-server 7.0 in PATH: other versions have other texts of errors. Three connections to each server send
pipelines in turn. The exit status is 1 if a reply differs.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any

from resp_client import SocketClient

from twisted_kv.admin.local_cluster import free_ports, twistd

FAR = 4_000_000_000
"""Seconds since 1970."""
CHOICES: dict[str, list[Any]] = {
    "key": ["{t}a", "{t}b", "{t}c", b"{t}\xff\0", "{t}*"],
    "any": ["{t}a", "{t}b", "a", "b", "]", "-", ""],
    "value": ["", "0", "7", "-3", "007", " 1", "1.5", "1e3", 2**63 - 1, -(2**63), "é", b"\xff\r\n", b"\0expires=1\nx"],
    "number": [0, 1, 2, 9, -1, -2, -9, 2**63 - 1, -(2**63), 2**63, "x", "1.0", ""],
    "float": ["0.1", "-2.5", "3", "1e-5", "12345.678", "1E17", "inf", "nan", "x", ""],
    "small": [0, 1, 3, 14, 100, -1, "x"],
    "bit": [0, 1, 1, 2],
    # Replies must not depend on the moment: times are in the past, or far away and far from each other.
    "s": [10**7, 0, -5, 2**62, "x"],
    "ms": [10**10, 0, -5, 2**63 - 1, "x"],
    "at": [FAR, FAR + 1, 2 * FAR, 1, 0, -5, 2**62],
    "atms": [FAR * 1000, FAR * 1000 + 499, FAR * 1000 + 500, 2**62, 1, 0],
    "if": ["NX", "XX", "gt", "LT", "NX", "XX", "no"],
    "nx": ["NX", "xx", "no"],
    "option": ["NX", "xx", "GET", "KEEPTTL", "EX s", "PX ms", "exat at", "PXAT atms", "PERSIST"],
    "pattern": [
        "*",
        "{t}?",
        "*[a-b]",
        "*[^a]",
        "?",
        "*\\*",
        "[]-a]",
        "[a-]",
        "*[",
        "[\\]]",
        "{t}*\\",
        "*?*?*",
        "[b-a]",
    ],
    "db": [0, 1, 2, 16, "x"],
    "version": [2, 3, 4],
}
ANYWHERE = """
GET key | GET key | SET key value | SET key value | SET key value option | SET key value option option
SET key value option option option | SETNX key value | SETEX key s value | PSETEX key ms value | GETSET key value
GETDEL key | GETEX key | GETEX key option | GETEX key option option | MGET key key key | MSET key value key value
MSET key value key | MSETNX key value key value | APPEND key value | STRLEN key | INCR key | DECR key
INCRBY key number | DECRBY key number | INCRBYFLOAT key float | GETRANGE key number number | SETRANGE key small value
BITCOUNT key | BITCOUNT key small small | BITCOUNT key small small BIT
GETBIT key small | SETBIT key small bit | DEL key key | UNLINK key | EXISTS key key | TOUCH key | TYPE key
RENAME key key | RENAMENX key key | COPY key key | COPY key key REPLACE | EXPIRE key s | EXPIRE key s nx
EXPIREAT key at | EXPIREAT key at if | PEXPIREAT key atms if if | TTL key | PTTL key | EXPIRETIME key | PEXPIRETIME key
PERSIST key | PING | PING value | ECHO value | WATCH key | WATCH key key | UNWATCH | MULTI | EXEC | EXEC | DISCARD
NONE value | PEXPIRE key ms
"""
OUTSIDE_MULTI = """
KEYS pattern | KEYS pattern | SCAN 0 MATCH pattern COUNT 1000 | MSET any value any value | MGET any any any
DEL any any | EXISTS any any | MULTI | MULTI | MULTI | WATCH key | SELECT db | HELLO version | FLUSHDB
"""
SHAPES = [[shape.split() for shape in text.strip().replace("\n", "|").split("|")] for text in (ANYWHERE, OUTSIDE_MULTI)]
TIMES = {"TTL": 1, "PTTL": 1000, "EXPIRETIME": 1, "PEXPIRETIME": 1000}
SECONDS_DIFFERENT_MAX = 60


def expand(random: Random, shape: list[str]) -> list[Any]:
    words: list[Any] = []
    for word in shape:
        chosen = random.choice(CHOICES.get(word, [word]))
        words += expand(random, chosen.split()) if word == "option" else [chosen]
    return words


class Connections:
    """A connection to each server.

    Attributes:
        queued: the commands since MULTI; None outside of it.
    """

    def __init__(self, ports: list[int]) -> None:
        self.clients = [SocketClient(port) for port in ports]
        self.queued: list[list[Any]] | None = None

    def draw(self, random: Random) -> list[list[Any]]:
        """Return a pipeline. Commands that only Redis takes after MULTI are not sent there."""
        requests, may_be_in_multi = [], self.queued is not None
        for _ in range(random.choice([1, 2, 5, 20])):
            request = expand(random, random.choice(SHAPES[0] + ([] if may_be_in_multi else SHAPES[1])))
            if may_be_in_multi and random.random() < 0.15:
                request = ["EXEC"]
            elif random.random() < 0.02 and request[0] not in ("MULTI", "HELLO", "FLUSHDB", "SCAN"):
                request = request[:-1] if len(request) > 1 else [*request, "x"]
            if request[0] == "WATCH":
                # That an absent key was created and deleted again is noticed only by Redis.
                requests += [["SETNX", key, 0] for key in request[1:]]
            if request[0] == "SELECT":
                requests.append(["UNWATCH"])  # A transaction is within one database.
            is_end = request[0] == "EXEC" or request == ["DISCARD"]
            may_be_in_multi = request == ["MULTI"] or (may_be_in_multi and not is_end)
            requests.append(request)
        return requests

    def is_same(self, request: list[Any], theirs: Any, ours: Any) -> bool:
        """Compare two replies, and follow MULTI."""
        name, queued = request[0], self.queued
        if theirs == "QUEUED" and queued is not None:
            queued.append(request)
        elif name == "EXEC" or (name, theirs) in (("MULTI", "OK"), ("DISCARD", "OK")):
            self.queued = [] if name == "MULTI" else None
        if type(theirs) is not type(ours) or isinstance(theirs, str):
            return bool(theirs == ours)
        if name == "EXEC" and queued and theirs:
            return len(theirs) == len(ours) and all(map(self.is_same, queued, theirs, ours))
        if name in TIMES and theirs > 0 and (name.endswith("TTL") or theirs < FAR * TIMES[name]):
            return bool(abs(theirs - ours) <= SECONDS_DIFFERENT_MAX * TIMES[name])
        if name in ("KEYS", "SCAN"):
            return sorted(theirs if name == "KEYS" else theirs[1]) == sorted(ours if name == "KEYS" else ours[1])
        return len(theirs) == len(ours) if name == "HELLO" else bool(theirs == ours)


def compare(ports: list[int], seed: int, rounds: int) -> bool:
    random, connections = Random(seed), [Connections(ports) for _ in range(3)]
    sent: list[str] = []
    counts: Counter[str] = Counter()
    for _ in range(rounds):
        number = random.randrange(len(connections))
        chosen = connections[number]
        requests = chosen.draw(random)
        for request, theirs, ours in zip(requests, *[each.ask_all(requests) for each in chosen.clients], strict=True):
            sent.append(f"{number}: {request} → {theirs!r}")
            is_error = isinstance(theirs, str) and theirs.startswith("-")
            counts["errors" if is_error else "others"] += 1
            if request == ["EXEC"] and not is_error:
                counts["transactions" if isinstance(theirs, list) else "transactions ended by WATCH"] += 1
            if not chosen.is_same(request, theirs, ours):
                sys.stdout.write("\n".join([*sent[-40:], f"here: {ours!r}", f"seed {seed}: FAILED\n"]))
                return False
    sys.stdout.write(f"seed {seed}: {len(sent)} replies are the same: {dict(counts)}\n")
    return len(counts) == 4


@contextmanager
def running(command: list[str], folder: str) -> Iterator[None]:
    process = subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.kill()
        process.wait()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument("--rounds", type=int, default=3000, help="number of pipelines")
    options = parser.parse_args()
    theirs, ours, native = free_ports(3)
    node = f"--listen tcp:{native}:interface=127.0.0.1 --redis tcp:{ours}:interface=127.0.0.1"
    with tempfile.TemporaryDirectory(prefix="twisted-kv-redis-") as folder, ExitStack() as stack:
        stack.enter_context(running(["redis-server", "--bind", "127.0.0.1", "--port", str(theirs)], folder))
        stack.enter_context(running([*twistd(), "--pidfile=", "-n", "kv-node", "--data", "kv", *node.split()], folder))
        if not compare([theirs, ours], options.seed, options.rounds):
            raise SystemExit(1)


if __name__ == "__main__":
    main()
