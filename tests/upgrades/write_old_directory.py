"""Writes the directories of an older version: ``python -m tests.upgrades.write_old_directory REVISION``.

It runs in a clone with the packages that this revision needs. The revision is extracted from git into a temporary
directory, and its own server and clients write the data below. The server is killed twice, so each kind of data is
both in a checkpoint and only in the log. Then a host takes over a copy of this kv-node, and is killed too. It has no
TLS, so that no private key is committed. ``written_by_REVISION.tar.xz`` next to this file contains the directories of
the controller, the group and the host, without the ballast, user names and times.
"""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from redis import Redis

from tests.support.programs import ROOT, python_path
from tests.support.real_hosts import RealHosts
from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.operations.admin.local_cluster import free_ports

HERE = Path(__file__).resolve().parent


FILES = ("log.sqlite3", "log.sqlite3-wal", "data.sqlite3", "data.sqlite3-wal", "host.json")
HOST = "host-1"
ZONE = "cellar"
HISTORY_SECONDS = 77

TEXTS = {f"text/{number}": f"value {number} é" for number in range(40)}
OCTETS = {"octets": b"\x00\xff" * 500}
APPENDED = {"appended": "onetwothree"}
HASHED = "hashed"
DELETED = "deleted"
LATE = {f"late/{number}": "not in a checkpoint" for number in range(3)}

PHASES = {"checkpointed": 8000, "logged": -1}
"""Name → the size of the log at which the server writes a checkpoint."""
MEMBERS = [f"member {number}" for number in range(600)]
"""So many that a collection of Redis has several pages."""
DAY_SECONDS = 86_400
YEAR_2100 = 4_102_444_800
"""Keys of Redis expire by the wall clock, also while they are in an archive. Other keys expire only in a server."""
LIMIT_SECONDS = 120


def write_kinds(clerk: Clerk, redis: Redis, phase: str) -> object:
    """Write what exists since version 0.2. Return a lease and a job, which are held until the caller drops them."""
    clerk.put(f"{phase}/expiring", "v", ttl=DAY_SECONDS)
    clerk.put_many({f"{phase}/atomic/{number}": "v" for number in range(8)}, atomic=True)
    queue = clerk.queue(phase, ttl=DAY_SECONDS)
    for job in ("done", "taken", "waiting"):
        queue.put(job)
    with queue.next():
        pass
    lease = clerk.lease(DAY_SECONDS).__enter__()
    clerk.put(f"{phase}/leased", "v", lease=lease)
    redis.set(f"{phase}/string", "v", exat=YEAR_2100)
    redis.rpush(f"{phase}/list", *MEMBERS)
    redis.sadd(f"{phase}/set", *MEMBERS)
    redis.hset(f"{phase}/hash", mapping=dict.fromkeys(MEMBERS, "v"))
    redis.zadd(f"{phase}/sorted", {member: score for score, member in enumerate(MEMBERS)})
    redis.xadd(f"{phase}/stream", {"field": "v"}, id="1-1")
    redis.xgroup_create(f"{phase}/stream", "group", id="0")
    redis.xreadgroup("group", "consumer", {f"{phase}/stream": ">"})
    return lease, queue.next()


def write_phase(endpoint: str, redis_port: str, phase: str) -> None:
    """Write with the clients of the revision, and end the process."""
    clerk = Clerk([endpoint], timeout=LIMIT_SECONDS)
    if phase == "checkpointed":
        clerk.put_many(TEXTS | OCTETS)
        for piece in ("one", "two", "three"):
            clerk.append("appended", piece)
        clerk.put_hash(HASHED, "x")
        clerk.put(DELETED, "v")
        clerk.delete(DELETED)
        with ControllerClerk([endpoint], timeout=LIMIT_SECONDS) as admin:
            admin.leave([1])
            admin.join({1: [endpoint]})
    else:
        clerk.put_many(LATE)
    _held = write_kinds(clerk, Redis("127.0.0.1", int(redis_port), socket_timeout=LIMIT_SECONDS), phase)
    for _ in range(80):
        clerk.put("text/0", "v" * 250)
    clerk.put("text/0", TEXTS["text/0"])
    os._exit(0)


def write_host(data: str) -> None:
    """Let a host of the revision take over a copy of the kv-node."""
    with RealHosts(data) as hosts:
        for part in ("controller", "group"):
            shutil.copytree(hosts.path / part, hosts.data(1) / part)
        hosts.found("--replicas", 1, host_options=("--insecure", "--zone", ZONE, "--history-seconds", HISTORY_SECONDS))


def main(revision: str) -> None:
    """Write one archive."""
    with tempfile.TemporaryDirectory() as folder:
        source, data = Path(folder, "source"), Path(folder, "data")
        command = ["git", "archive", revision, "twisted_kv", "twisted"]
        archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            tar.extractall(source, filter="data")
        write_store(source, data)
        target = HERE / f"written_by_{revision}.tar.xz"
        target.write_bytes(pack(data))
        sys.stdout.write(f"{target.name}: {target.stat().st_size} bytes\n")


def write_store(source: Path, data: Path) -> None:
    """Let the version in ``source`` write ``data``."""
    port, redis_port = free_ports(2)
    options = {"cwd": source, "env": {**os.environ, "PYTHONPATH": python_path(source)}}
    server = [sys.executable, "-m", "twisted", "--log-file", os.devnull, "kv-node", "--data", data]
    server += ["--listen", f"tcp:{port}:interface=127.0.0.1", "--redis", f"tcp:{redis_port}:interface=127.0.0.1"]
    imports = "import sys, tests.upgrades.write_old_directory as it"
    client = [sys.executable, "-c", f"{imports}; it.write_phase(*sys.argv[1:])"]
    for phase, log_bytes_max in PHASES.items():
        with subprocess.Popen([*server, f"--log-bytes-max={log_bytes_max}"], **options) as process:
            try:
                subprocess.run([*client, f"tcp:127.0.0.1:{port}", str(redis_port), phase], check=True, **options)
            finally:
                process.kill()
    host = [sys.executable, "-c", f"{imports}; it.write_host(sys.argv[1])"]
    subprocess.run([*host, data], check=True, **options)


def pack(data: Path) -> bytes:
    """Return an archive of the files, without user names and times."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:xz") as tar:
        for path in sorted(data.rglob("*")):
            entry = tarfile.TarInfo(str(path.relative_to(data)))
            if path.is_dir():
                entry.type, entry.mode = tarfile.DIRTYPE, 0o700
                tar.addfile(entry)
            elif path.name in FILES:
                content = path.read_bytes()
                entry.size, entry.mode = len(content), 0o600
                tar.addfile(entry, io.BytesIO(content))
    return archive.getvalue()


if __name__ == "__main__":
    main(sys.argv[1])
