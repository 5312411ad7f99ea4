"""Writes the archives of stored data: ``python -m tests.upgrades.write_archive NAME...``.

The names are those of ``ARCHIVES`` in tests/support/old_versions.py. The release is extracted from Git, and this module
runs again on top of it, so its own servers, Clerks and commands write everything. This module can therefore import only
the names that all releases have. An archive contains:

- ``cluster/``: three controllers, a Raft group and a Paxos group. They were killed during a move and several
  transactions, and each leader has entries that no other member has. Their endpoints are relative socket paths.
- ``backup/``: a backup of that cluster from before the move.
- ``node/``: a kv-node that ran with TLS, and ``app.toml`` or ``app.secret`` with the login of its user.
- ``host-1/``: a host that has taken over a copy of the kv-node.
- ``contents.json``: what the release read from the cluster.

There are no private keys, ballast files, user names or file times.
"""

import hashlib
import io
import json
import os
import random
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

from redis import Redis
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import react
from twisted.internet.threads import blockingCallFromThread, deferToThread

import twisted_kv
from tests.support.old_versions import ARCHIVES, extract
from tests.support.programs import python, python_path
from tests.upgrades.plain_pb_client import call
from twisted_kv.blocking import Clerk, ControllerClerk

FOLDER = Path(__file__).resolve().parent / "archives"
LEFT_OUT = ("*.sock", "*.sock.lock", "*.log", "*-shm", "*/lock", "*/ballast*", "certs/*")
SECONDS = 120
ATTEMPTS = 5
"""An election or a snapshot at the wrong moment spoils an attempt."""

SHARDS = 8
NODES = (1, 2, 3)
CONTROLLERS, SOURCE, DESTINATION = GIDS = (0, 1, 2)
CONSENSUS = {SOURCE: "raft", DESTINATION: "paxos"}
NEVER, OFTEN = -1, 2000
"""Values of ``--log-bytes-max``."""
PADDING = "." * OFTEN
UNCOMMITTED = "was never acknowledged"
IN_TRANSACTION = "written by a transaction"
DURING_MOVE = "written during the move"

PHASES = ("early", "late")
"""Member 1 writes no checkpoints, member 2 writes them all the time, and member 3 only in the first phase."""
PLAIN = {f"text/{number}": f"value {number} é" for number in range(64)} | {
    "empty": "",
    "schlüssel/🔑": "значение 🔒",
    "bytes": bytes(range(256)),
    "large": "x" * 262_144,  # the first release ends such a line of a backup with an empty one
}
MEMBERS = [f"member {number}" for number in range(600)]
"""So many that a Redis collection has several pages."""
DAY_SECONDS = 86_400
YEAR_2100 = 4_102_444_800
"""Redis keys expire by the wall clock, also while they are in an archive. Other keys expire only in a server."""
ZONE = "cellar"
HISTORY_SECONDS = 77


def directory(gid, node):
    return f"cluster/{f'group-{gid}' if gid else 'controller'}-{node}"


def endpoint(gid, node):
    return f"unix:{gid}-{node}.sock"


def endpoints(gid):
    return [endpoint(gid, node) for node in NODES]


def redis_socket(node):
    return f"redis-{node}.sock"


def member_options(archive, gid, node):
    """Return the service and the options of a member, which are the same in every release."""
    options = ["--node", node, "--data", directory(gid, node), "--listen", endpoint(gid, node)]
    options += ["--consensus", CONSENSUS.get(gid, archive.controller_consensus)]
    options += [f"--peer={peer}={endpoint(gid, peer)}" for peer in NODES]
    if gid:
        options += ["--gid", gid, *[f"--controller={each}" for each in endpoints(CONTROLLERS)]]
    else:
        options += ["--shards", SHARDS]
    return ["kv-group" if gid else "kv-controller", *map(str, options)]


def scan_all(clerk):
    """Return key → a short description of its value, for each shard."""
    shards = []
    for shard in range(len(clerk.configuration().shards)):
        chunks = [clerk.scan(shard, None, 2**18)]
        while not chunks[-1].last:
            chunks.append(clerk.scan(shard, chunks[-1].keys[-1], 2**18))
        shards.append({key: described(value) for it in chunks for key, value in zip(it.keys, it.values, strict=True)})
    return shards


def described(value):
    """Return short text unchanged, and the type and hash of any other value."""
    if isinstance(value, str) and len(value) < 100:
        return value
    return [type(value).__name__, hashlib.sha256(value.encode() if isinstance(value, str) else value).hexdigest()]


def revisions(clerk):
    return {key: [entry.revision, entry.version] for key in PLAIN for entry in [clerk.entry(key)]}


def select(file, query, *parameters):
    """Return the first value of a query on a file of a member, which may be running."""
    with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True, timeout=SECONDS)) as connection:
        return connection.execute(query, parameters).fetchone()[0]


def last_index(gid, node, text=""):
    """Return the index of the last log entry that contains this text, or 0."""
    query = "SELECT coalesce(max(idx), 0) FROM entries WHERE instr(entry, ?)"
    return select(f"{directory(gid, node)}/log.sqlite3", query, text.encode())


def checkpoint_index(gid, node):
    return select(f"{directory(gid, node)}/data.sqlite3", "SELECT idx FROM position")


def wait_until(condition, seconds=SECONDS):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"line {condition.__code__.co_firstlineno} still waits"
        time.sleep(0.005)
    return result


def in_background(function, *arguments, **keywords):
    """Start a call that will get no response."""

    def run():
        with suppress(twisted_kv.KVError):
            function(*arguments, **keywords)

    threading.Thread(target=run, daemon=True).start()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


class Writer:
    """Writes the contents of an archive into the working directory, with the release that this process has imported."""

    def __init__(self, reactor, archive):
        self.reactor, self.archive, self.release = reactor, archive, archive.release
        self.processes = {}
        self.held = []
        self.contents = {}

    def write(self):
        try:
            self.write_cluster()
            self.write_node()
            if self.release.has_hosts:
                self.write_host()
        finally:
            self.kill(*self.processes)
        Path("contents.json").write_text(json.dumps(self.contents))

    # ── processes ──────────────────────────────────────────────────────────────────────────────────

    def spawn(self, name, arguments, commit=None):
        source = Path("..", commit or self.release.commit).resolve()
        command = [sys.executable, "-m", "twisted", "--log-file", f"../{arguments[0]} {name}.log", *map(str, arguments)]
        self.processes[name] = subprocess.Popen(command, env=os.environ | {"PYTHONPATH": python_path(source)})

    def start(self, gid, node, log_bytes_max, commit=None):
        options = [*member_options(self.archive, gid, node), f"--log-bytes-max={log_bytes_max}"]
        if gid == SOURCE and self.archive.has_collections:
            options += ["--redis", f"unix:{redis_socket(node)}"]
        self.spawn((gid, node), options, commit)

    def kill(self, *names):
        for process in [self.processes.pop(name) for name in names]:
            process.kill()
            process.wait()

    def members(self, gid):
        return [(gid, node) for node in NODES if (gid, node) in self.processes]

    def send(self, gid, signum):
        for member in self.members(gid):
            self.processes[member].send_signal(signum)

    def switch_to(self, gid):
        """Let only this group run. Its requests to the other one wait in the sockets."""
        self.send(SOURCE + DESTINATION - gid, signal.SIGSTOP)
        self.send(gid, signal.SIGCONT)

    def command(self, *arguments):
        module = "twisted_kv.cli" if self.release.data_format > 1 else "twisted_kv.admin"
        command = [sys.executable, "-m", module, "--timeout", SECONDS, *arguments]
        return subprocess.check_output([*map(str, command)], text=True)

    def status(self, gid, node):
        with suppress(Exception):  # it does not listen yet
            asked = call(endpoint(gid, node), [("status", (), {})])
            return dict(blockingCallFromThread(self.reactor, ensureDeferred, asked)[0])
        return {}

    def leader(self, gid):
        def leaders():
            return [member for member in self.members(gid) if self.status(*member).get("role") == "leader"]

        return wait_until(leaders)[0]

    def settle(self):
        def is_settled(gid):
            statuses = [self.status(*member) for member in self.members(gid)]
            is_busy = any(not each.get("leader") or each.get("migrations") for each in statuses)
            return not is_busy and len({each["applied"] for each in statuses}) == 1

        wait_until(lambda: all(map(is_settled, GIDS)))

    # ── the cluster ────────────────────────────────────────────────────────────────────────────────

    def write_cluster(self):
        Path("cluster").mkdir()
        for gid in GIDS:
            for node in NODES:
                self.start(gid, node, NEVER if node == 1 else OFTEN, self.archive.first.commit)
        self.settle()
        self.clerk = clerk = Clerk(endpoints(CONTROLLERS))
        self.admin = admin = ControllerClerk(endpoints(CONTROLLERS))
        admin.join({SOURCE: endpoints(SOURCE)})
        for key, value in PLAIN.items():
            clerk.put(key, value)
        admin.join({DESTINATION: endpoints(DESTINATION)})
        self.write_phase("early", self.archive.first)
        self.settle()
        for gid in GIDS:
            wait_until(lambda gid=gid: checkpoint_index(gid, 3))
            self.kill((gid, 3))
        self.pad("early")
        restarted = {1: NEVER, 2: OFTEN} if self.archive.is_held else {3: NEVER}
        for gid in GIDS:
            for node, log_bytes_max in restarted.items():
                self.kill(*{(gid, node)} & self.processes.keys())
                self.start(gid, node, log_bytes_max)
        self.settle()
        self.write_phase("late", self.archive.first)
        moving = admin.query().shards.index(SOURCE)
        tag = next(key for key in scan_all(clerk)[moving] if key.startswith("text/"))
        for number in range(16):  # so that the shard moves in several chunks
            clerk.put(f"bulk/{{{tag}}}/{number}", "." * 2**17)
        self.command("-c", endpoint(CONTROLLERS, 1), "backup", "backup")
        self.contents["shards"] = scan_all(clerk)
        if self.release.data_format > 1:
            self.contents["revisions"] = revisions(clerk)
        self.interrupt_work()

    def write_phase(self, phase, features):
        clerk = self.clerk
        clerk.append("appended", f"{phase},")
        clerk.put(f"{phase}/deleted", "v")
        clerk.delete(f"{phase}/deleted")
        if features.data_format > 1:
            clerk.put(f"{phase}/expiring", "v", ttl=DAY_SECONDS)
            self.held.append(lease := clerk.lease(DAY_SECONDS).__enter__())
            clerk.put(f"{phase}/leased", "v", lease=lease)
        if features.has_queues:
            queue = clerk.queue(phase, ttl=DAY_SECONDS)
            for job in ("done", "taken", "waiting"):
                queue.put(job)
            with queue.next():
                pass
            self.held.append(queue.next())
        if self.archive.has_collections:
            with Redis(unix_socket_path=redis_socket(1), socket_timeout=SECONDS) as redis:
                write_collections(redis, phase)
        self.pad(phase)

    def pad(self, phase):
        """Write enough for a checkpoint in each group."""
        for number in range(16):
            self.clerk.put(f"{phase}/padding/{number}", PADDING)
            self.admin.set_user(f"{phase}{number}", reads=[f"{number}/" + "long/" * 50])

    def interrupt_work(self):
        """Kill the cluster during a move and transactions, with uncommitted entries at each leader."""
        clerk, contents, owners = self.clerk, self.contents, self.admin.query().shards
        keys = [[key for key in shard if key.startswith("text/")] for shard in contents["shards"]]
        moving, *sources = [shard for shard in range(SHARDS) if owners[shard] == SOURCE]
        destinations = [shard for shard in range(SHARDS) if owners[shard] == DESTINATION]
        # Both groups coordinate some of the transactions, whichever key a release chooses for that.
        pairs = [[keys[one].pop(), keys[other].pop()] for one, other in zip(sources, destinations, strict=False)]
        pairs = [pairs[0], pairs[1][::-1], pairs[2]] if self.archive.has_transactions else []
        spare = {SOURCE: keys[sources[0]].pop(), DESTINATION: keys[destinations[0]].pop()}
        contents |= {"moving": moving, "during_move": keys[moving][0], "transactions": pairs, "uncommitted": spare}

        def transact(pair, text):
            clerk.transact(then=[twisted_kv.Append(key, text) for key in pair])

        # These calls change no value. They open the sessions and connections, for which there is no time later.
        other_clerk = Clerk(endpoints(CONTROLLERS))
        for key in spare.values():
            other_clerk.append(key, "")
        for pair in pairs:
            transact(pair, "")
        clerk.append(contents["during_move"], "")
        self.settle()
        leaders = {gid: self.leader(gid) for gid in GIDS}
        keys_before = self.status(*leaders[DESTINATION])["keys"]

        def wait_for_log(gid, text):
            return wait_until(lambda: last_index(gid, 1, text), seconds=10)

        def wait_for_checkpoint(gid):
            index = last_index(gid, 1)
            clerk.put(f"early/padding/{padding[gid]}", PADDING)
            wait_until(lambda: checkpoint_index(gid, 2) >= index, seconds=10)

        padding = {
            gid: next(n for n in range(16) for shard in shards if f"early/padding/{n}" in contents["shards"][shard])
            for gid, shards in ((SOURCE, sources), (DESTINATION, destinations))
        }
        self.switch_to(SOURCE)
        self.admin.move(moving, DESTINATION)
        wait_until(lambda: self.status(*leaders[SOURCE])["migrations"])

        def has_received_keys():
            for gid in (SOURCE, DESTINATION):
                self.switch_to(gid)
                clerk.append(spare[gid], "")  # meanwhile the group takes its next step
            return self.status(*leaders[DESTINATION])["keys"] > keys_before

        wait_until(has_received_keys, seconds=10)
        self.switch_to(SOURCE)
        for pair in pairs:
            in_background(transact, pair, IN_TRANSACTION)
        if pairs:
            wait_for_log(SOURCE, IN_TRANSACTION)
        clerk.append(contents["during_move"], DURING_MOVE)
        wait_for_checkpoint(SOURCE)
        self.switch_to(DESTINATION)
        if pairs:
            wait_for_log(DESTINATION, IN_TRANSACTION)
        wait_for_checkpoint(DESTINATION)
        for gid in (DESTINATION, SOURCE, CONTROLLERS):
            assert len({checkpoint_index(gid, node) for node in NODES}) == len(NODES), "a snapshot was received"
            self.kill(*[member for member in self.members(gid) if member != leaders[gid]])
            if gid:
                in_background(other_clerk.append, spare[gid], UNCOMMITTED)
            else:
                in_background(self.admin.set_user, "uncommitted", reads=[UNCOMMITTED])
            self.send(gid, signal.SIGCONT)
            wait_until(lambda gid=gid: last_index(*leaders[gid], UNCOMMITTED), seconds=10)
            self.kill(leaders[gid])

    # ── a kv-node and a host ───────────────────────────────────────────────────────────────────────

    def write_node(self):
        port = free_port()
        self.command("certs", "node/1", "admin/alice")
        self.spawn("node", ["kv-node", "--data", "node", "--listen", f"tcp:{port}:interface=127.0.0.1", *tls("node-1")])
        admin = ["-c", f"tls:127.0.0.1:{port}", *tls("admin-alice")]
        self.command(*admin, "put", "app/greeting", "hello")
        user = [*admin, "user", "set", "app", "--reads", "app/", "--writes", "app/"]
        if self.release.has_hosts:
            self.command(*user, "--out", "app.toml")
        else:
            Path("app.secret").write_text(f"{os.urandom(16).hex()}\n")
            self.command(*user, "--secret-from", "app.secret")
        self.kill("node")

    def write_host(self):
        shutil.copytree("node", "host-1")
        address = f"127.{random.randint(1, 250)}.{random.randrange(250)}.1"
        options = ["--address", address, "--servers", 1, "--insecure", "--zone", ZONE]
        self.spawn("host", ["kv-host", "--data", "host-1", *options, "--history-seconds", HISTORY_SECONDS])
        self.command("--data", "host-1", "host", "init", "--replicas", 1)
        self.command("--data", "host-1", "put", "app/from host", "hello")
        self.processes["host"].terminate()
        self.processes.pop("host").wait()


def tls(name):
    return ["--tls-ca", "certs/ca.pem", "--tls-cert", f"certs/{name}.pem", "--tls-key", f"certs/{name}.key"]


def write_collections(redis, phase):
    redis.set(f"{phase}/string", "v", exat=YEAR_2100)
    redis.rpush(f"{phase}/list", *MEMBERS)
    redis.sadd(f"{phase}/set", *MEMBERS)
    redis.hset(f"{phase}/hash", mapping=dict.fromkeys(MEMBERS, "v"))
    redis.zadd(f"{phase}/sorted", {member: score for score, member in enumerate(MEMBERS)})
    redis.xadd(f"{phase}/stream", {"field": "v"}, id="1-1")
    redis.xgroup_create(f"{phase}/stream", "group", id="0")
    redis.xreadgroup("group", "consumer", {f"{phase}/stream": ">"})


def write_archive(name):
    """Return a new archive."""
    archive = ARCHIVES[name]
    for _ in range(ATTEMPTS):
        with tempfile.TemporaryDirectory() as folder:
            for commit in {archive.first.commit, archive.release.commit}:
                extract(commit, Path(folder, commit))
            (data := Path(folder, "data")).mkdir()
            command = python("-m", __spec__.name, "--in-release", name, package=Path(folder, archive.release.commit))
            if subprocess.run(command, cwd=data, check=False).returncode == 0:
                return pack(data)
    sys.exit(f"{name} was not written")


def pack(data):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz") as tar:
        for path in sorted(data.rglob("*")):
            entry = tarfile.TarInfo(str(path.relative_to(data)))
            if path.is_dir():
                entry.type, entry.mode = tarfile.DIRTYPE, 0o700
                tar.addfile(entry)
            elif not any(map(path.match, LEFT_OUT)):
                content = path.read_bytes()
                for private in (str(data.parent), "PRIVATE KEY"):
                    assert private.encode() not in content, f"{entry.name} contains {private}"
                entry.size, entry.mode = len(content), 0o600
                tar.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def write_in_release(reactor, name):
    """End the process without closing the Clerks, whose servers are gone."""

    def end(failure):
        if failure:
            failure.printTraceback(sys.stderr)
        os._exit(1 if failure else 0)

    return deferToThread(Writer(reactor, ARCHIVES[name]).write).addBoth(end)


if __name__ == "__main__":
    if sys.argv[1] == "--in-release":
        react(write_in_release, sys.argv[2:])
    for name in sys.argv[1:]:
        size = (FOLDER / f"{name}.tar.xz").write_bytes(write_archive(name))
        sys.stdout.write(f"{name}: {size} bytes\n")
