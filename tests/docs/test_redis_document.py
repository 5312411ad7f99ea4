"""Runs the programs of docs/other-clients/redis.md, but those for Django, Flask and Celery, which have own tests."""

import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from twisted_kv.listeners.redis.dispatch import COMMANDS, OTHER_COMMANDS
from twisted_kv.listeners.redis.settings import REDIS_SETTINGS
from twisted_kv.operations.admin.local_cluster import free_ports, twistd

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = (DOCS / "other-clients" / "redis.md").read_text()
BLOCKS = re.findall(r"^ *```(?:sh|python)\n(.*?)^ *```$", PAGE, re.S | re.M)
SECONDS_MAX = 120


def block_with(words: str) -> str:
    [block] = [block for block in BLOCKS if words in block]
    return block


@contextmanager
def node(directory: Path, native: int, port: int, *options: str) -> Iterator[None]:
    words = block_with("twistd").splitlines()[-1].replace("6379", str(port)).replace("./kv", f"kv-{port}").split()[1:]
    command = [*twistd(), "--pidfile=", *words, "--listen", f"tcp:{native}:interface=127.0.0.1", *options]
    with open(directory / f"{port}.log", "wb") as log:
        process = subprocess.Popen(command, cwd=directory, stdout=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


def connect(port: int, **options: Any) -> redis.Redis:
    """Return a client that waits until the server listens."""
    retry = Retry(ConstantBackoff(0.05), 20 * SECONDS_MAX)
    return redis.Redis("127.0.0.1", port, socket_timeout=SECONDS_MAX, retry=retry, **options)


def twisted_kv(*words: str) -> tuple[int, str]:
    ended = subprocess.run([sys.executable, "-m", "twisted_kv.cli", *words], capture_output=True, text=True)
    return ended.returncode, (ended.stdout + ended.stderr).strip()


def test_the_page_names_the_commands_that_are_served() -> None:
    served = (
        (DOCS / "other-clients" / "redis-commands.md")
        .read_text()
        .partition("## Supported commands")[2]
        .partition("## Unsupported commands")[0]
    )
    named = set(re.findall(r"`([A-Z_]+)`", served))
    assert named == {name.decode().upper() for name in (*COMMANDS, *OTHER_COMMANDS)}
    assert served.count(f"{REDIS_SETTINGS.keys_max:,}") == 2


@pytest.mark.process
@pytest.mark.long
def test_the_lock_and_the_copy(tmp_path: Path) -> None:
    """Another kv-node stands in for Redis."""
    *ports, web = free_ports(5)
    with node(tmp_path, *ports[:2]), node(tmp_path, *ports[2:], "--web", f"tcp:{web}:interface=127.0.0.1"):
        old, new = connect(ports[1]), connect(ports[3], db=1)
        values = {b"\xff%d" % number: b"\xfe" * number for number in range(1100)}
        old.mset(values)
        old.expireat(b"\xff1", 2**32)
        numbers = {b"%d" % number: number / 3 for number in range(1200)}
        with old.pipeline(transaction=False) as fill:
            fill.hset("h", mapping=numbers).rpush("l", *numbers).sadd("s", *numbers).zadd("z", numbers).expire("z", 999)
            for number in range(1, 600):
                fill.xadd("x", {"n": number}, id=f"{number}-1")
            fill.xadd("empty", {"n": 1}, id="7-7", maxlen=0, approximate=False).execute()
        new.rpush("l", "replaced")
        copy = re.sub("637[89]", lambda port: str(ports[1 if port[0] == "6378" else 3]), block_with("copy-redis"))
        source, target = copy.split()[2:]
        status, text = twisted_kv("copy-redis", f"{source}/0", f"{target}/1")
        assert status == 1 and "such as 'l'" in text and new.dbsize() == 1
        assert twisted_kv("copy-redis", "--overwrite", f"{source}/0", f"{target}/1") == (0, "1106 keys copied")
        assert twisted_kv(*copy.split()[1:]) == (0, "1106 keys copied")
        assert twisted_kv("copy-redis", source, source) == (1, "twisted-kv: SOURCE and TARGET are the same database")
        for question in ("HGETALL h", "LRANGE l 0 -1", "SMEMBERS s", "ZRANGE z 0 -1 WITHSCORES", "XRANGE x - +"):
            assert new.execute_command(*question.split()) == old.execute_command(*question.split())
        assert new.ttl("z") > 0 and new.xinfo_stream("empty") == old.xinfo_stream("empty")
        program = block_with(".lock(").replace("6379", str(ports[3]))
        assert subprocess.run([sys.executable, "-c", program], capture_output=True, check=True).stdout == b"1\n"
        assert new.mget(values) == [*values.values()]
        assert abs(new.expiretime(b"\xff1") - 2**32) < SECONDS_MAX and (new.ttl(b"\xff2"), new.exists("report")) == (
            -1,
            0,
        )
        with urllib.request.urlopen(f"http://127.0.0.1:{web}/metrics", timeout=SECONDS_MAX) as page:
            counted = dict(re.findall(r"^twisted_kv_redis_(\w+) (.+)$", page.read().decode(), re.M))
        assert float(counted["connections"]) >= 1 and float(counted["commands_total"]) > len(values)
        with redis.RedisCluster("127.0.0.1", ports[1], socket_timeout=SECONDS_MAX) as cluster:
            assert cluster.mget_nonatomic([b"\xff1", b"\xff2"]) == [b"\xfe", b"\xfe\xfe"]


@pytest.mark.process
@pytest.mark.long
def test_users_log_in_over_tls(tmp_path: Path) -> None:
    """With the rights that the page grants."""
    native, port = free_ports(2)
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TWISTED_KV_CONTROLLERS": f"tls:127.0.0.1:{native}",
        "TWISTED_KV_TLS_CA": "certs/ca.pem",
        "TWISTED_KV_TLS_CERT": "certs/admin-alice.pem",
        "TWISTED_KV_TLS_KEY": "certs/admin-alice.key",
    }

    def run(script: str) -> str:
        ended = subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout.strip()

    run("twisted-kv certs node/1 admin/alice")
    files = "--tls-ca certs/ca.pem --tls-cert certs/node-1.pem --tls-key certs/node-1.key"
    tls = {"ssl": True, "ssl_ca_certs": str(tmp_path / "certs" / "ca.pem")}
    with node(tmp_path, native, port, *files.split()):
        alice = tmp_path / "certs" / "admin-alice"
        administrator = connect(port, **tls, ssl_certfile=f"{alice}.pem", ssl_keyfile=f"{alice}.key")
        assert administrator.set("other", bytes(2_000_000)) and administrator.get("other") == bytes(2_000_000)
        secret = run(block_with("user set"))
        site = connect(port, **tls, username="site", password=secret)
        assert site.ping()
        for _ in range(20 * SECONDS_MAX):  # until the group has the new user
            if site.pipeline(transaction=False).incr("n").execute(raise_on_error=False) == [1]:
                break
        assert run("twisted-kv get redis:n") == "1"
        (tmp_path / "publish.py").write_text(block_with("rediss:").replace("6379", str(port)))
        assert run(f"PASSWORD={secret} {sys.executable} publish.py") == "0"
        with pytest.raises(redis.exceptions.NoPermissionError):
            connect(port, **tls, db=1, username="site", password=secret).get("other")
        for options in ({}, {"username": "site", "password": "wrong"}):
            with pytest.raises(redis.AuthenticationError):
                redis.Redis("127.0.0.1", port, socket_timeout=SECONDS_MAX, retry=None, **tls, **options).get("other")
