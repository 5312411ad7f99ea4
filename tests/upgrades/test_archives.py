"""The stored data of every release opens whole. ``write_archive.py`` describes the archives.

The servers run in a thread of this process, with real files and sockets.
"""

import asyncio
import json
import re
import sys
import tarfile
import threading
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest
from redis import Redis
from twisted.internet.defer import ensureDeferred

from tests.support.old_versions import ARCHIVES, LATEST, LEVEL_4
from tests.support.programs import ROOT
from tests.support.real_hosts import RealHosts
from tests.support.real_processes import LIMIT_SECONDS, run_kv, wait_until
from tests.upgrades.plain_pb_client import call
from tests.upgrades.write_archive import (
    CONTROLLERS,
    DAY_SECONDS,
    DESTINATION,
    DURING_MOVE,
    FOLDER,
    GIDS,
    HISTORY_SECONDS,
    IN_TRANSACTION,
    MEMBERS,
    NODES,
    PHASES,
    PLAIN,
    SOURCE,
    UNCOMMITTED,
    YEAR_2100,
    ZONE,
    described,
    directory,
    endpoints,
    last_index,
    member_options,
    redis_socket,
    revisions,
    scan_all,
    select,
    tls,
)
from twisted_kv import Credentials, NotAuthorized
from twisted_kv._version import __version__
from twisted_kv.adapters.asyncio_reactor import LoopReactor
from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.operations.admin.certs import HOSTS, Authority
from twisted_kv.operations.admin.inspect import inspect_replica, read_table
from twisted_kv.server import controller, group, node
from twisted_kv.settings.client_environment import read_secret
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.testing import RealStore
from twisted_kv.transport.protocol import KV_WRITE
from twisted_kv.transport.tls import Identity

SERVICES = {
    "kv-controller": (controller.Options, controller.controller_server),
    "kv-group": (group.Options, group.group_server),
    "kv-node": (node.Options, node.node_server),
}
LABEL = "twisted-kv"
HEADER_BYTES = 5
IN_EVERY_RUN = ("1e0e027", "27922103-held-at-4", LATEST.commit)


class Servers(ExitStack):
    """Servers of this version, which stop at the end of the ``with`` block."""

    def __enter__(self):
        self._loop = loop = asyncio.new_event_loop()
        self.reactor, self._failures = LoopReactor(loop), []
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        self.callback(self.check)
        self.callback(loop.close)
        self.callback(thread.join)
        self.callback(loop.call_soon_threadsafe, loop.stop)
        self.callback(self.run, self.reactor.close)
        return self

    def check(self):
        for failure in self._failures:
            failure.raiseException()

    def run(self, function):
        """Call a function in the servers' thread, and return its result or that of its Deferred."""

        async def run():
            result = function()
            return await result.asFuture(self._loop) if hasattr(result, "asFuture") else result

        self.check()
        return asyncio.run_coroutine_threadsafe(run(), self._loop).result(LIMIT_SECONDS)

    def start(self, service, *arguments):
        options_class, make_server = SERVICES[service]
        (options := options_class()).parseOptions(arguments)
        server = self.run(lambda: make_server(options.settings, self.reactor, self._failures.append))
        self.callback(self.run, server.stop)
        self.run(server.start)
        return server


def cases():
    """Yield each archive twice: its uncommitted entries survive in the source group or in the other two groups.

    The first case also checks the backup and the kv-node, and the second the host.
    """
    for number, name in enumerate(ARCHIVES):
        first, second = [{SOURCE}, {CONTROLLERS, DESTINATION}][:: -1 if number % 2 else 1]
        yield pytest.param(name, first, True, id=f"{name}-a", marks=() if name in IN_EVERY_RUN else pytest.mark.long)
        yield pytest.param(name, second, False, id=f"{name}-b", marks=pytest.mark.long)


@pytest.mark.process
@pytest.mark.parametrize(("name", "keeping", "is_first"), [*cases()])
def test_the_stored_data_of_a_release_opens_whole(name, keeping, is_first, tmp_path, monkeypatch):
    """Two members of each group start first. In the groups ``keeping``, one of them has the uncommitted entries."""
    archive = ARCHIVES[name]
    with tarfile.open(FOLDER / f"{name}.tar.xz") as tar:
        tar.extractall(tmp_path, filter="tar")
    monkeypatch.chdir(tmp_path)
    contents = json.loads(Path("contents.json").read_text())
    old_leaders = check_files(archive, contents)
    with Servers() as servers:
        check_cluster(servers, archive, contents, old_leaders, keeping)
    if is_first:
        check_backup(archive, contents)
        check_node(archive)
    else:
        check_host(archive)


def check_files(archive, contents):
    """Check that the archive has the unfinished work. Return gid → the member with the uncommitted entries."""
    old_leaders, reports = {}, {}
    for gid in GIDS:
        reports[gid] = found = {each: inspect_replica(Path(directory(gid, each)), check=True) for each in NODES}
        assert [report["problems"] for report in found.values()] == [[], [], []]
        assert len({report["position"]["idx"] for report in found.values()}) == len(NODES)
        [old_leaders[gid]] = [each for each in NODES if last_index(gid, each, UNCOMMITTED)]
        uncommitted = last_index(gid, old_leaders[gid], UNCOMMITTED)
        assert all(last_index(gid, each) < uncommitted for each in NODES if each != old_leaders[gid])
        formats = [report["formats"]["data"] for report in found.values()]
        assert formats == [archive.release.data_format] * 2 + [archive.first.data_format]
        if archive.release.data_format == 3:
            rows = read_table(Path(directory(gid, 2)), "rows")
            stored = [json.loads(row["value"]) for row in rows if (row["space"], row["name"]) == ("level", "current")]
            assert sum(each.get("level", 0) for each in stored) == archive.level
    checkpoints = [reports[gid][2] for gid in (SOURCE, DESTINATION)]
    source, destination = [
        next(it for it in each["copies"] if it["shard"] == contents["moving"]) for each in checkpoints
    ]
    assert (source["phase"], destination["phase"]) == ("handing", "pulling") and destination["keys"]
    spaces = {space for each in checkpoints for space in each["rows"]}
    assert ({"lock", "transaction"} <= spaces) == archive.has_transactions
    return old_leaders


def check_cluster(servers, archive, contents, old_leaders, keeping):
    acknowledged_write = logged_command(SOURCE, DURING_MOVE)
    started, late = {}, {}

    def start(gid, number):
        redis = ["--redis", f"unix:{redis_socket(number)}"] if gid == SOURCE else []
        started[gid, number] = servers.start(*member_options(archive, gid, number), *redis)

    for gid in GIDS:
        late[gid] = max({*NODES} - {old_leaders[gid]}) if gid in keeping else old_leaders[gid]
        for number in {*NODES} - {late[gid]}:
            start(gid, number)
    with Clerk(endpoints(CONTROLLERS), timeout=LIMIT_SECONDS) as clerk:
        with ControllerClerk(endpoints(CONTROLLERS), timeout=LIMIT_SECONDS) as admin:
            users = {user.name for user in admin.users().users}
            assert users - {"uncommitted"} == {f"{phase}{number}" for phase in PHASES for number in range(16)}
            assert ("uncommitted" in users) == (CONTROLLERS in keeping)
        for key in contents["uncommitted"].values():
            clerk.append(key, "!")
        for gid in GIDS:
            start(gid, late[gid])
        members = {place: server._parts.members[0] for place, server in started.items()}
        wait_until(lambda: servers.run(lambda: is_at_rest(members)), "the move and the transactions have finished")
        assert clerk.configuration().shards[contents["moving"]] == DESTINATION
        send_again(servers, acknowledged_write)
        check_keys(clerk, contents, keeping)
        with Redis(unix_socket_path=redis_socket(1), decode_responses=True) as redis:
            check_features(clerk, redis, archive)
        wait_until(lambda: servers.run(lambda: is_at_rest(members)), "all members have applied the same entries")


def is_at_rest(members):
    """Return whether nothing is unfinished. Members that have applied the same entries must have the same state."""
    for gid in GIDS:
        statuses = [members[gid, number].status() for number in NODES]
        if any(each.migrations or each.locks or each.open_transactions for each in statuses):
            return False
        wanted = True, FEATURE_LEVEL, statuses[0].applied
        if any((each.voter, each.level, each.applied) != wanted for each in statuses):
            return False
        assert len({members[gid, number].machine.digest() for number in NODES}) == 1, f"group {gid} has diverged"
    return True


def logged_command(gid, text):
    query = "SELECT entry FROM entries WHERE instr(entry, ?)"
    entry = select(f"{directory(gid, 1)}/log.sqlite3", query, text.encode())
    _, _, commands = msgspec.msgpack.decode(entry[HEADER_BYTES:])
    return next(command for command in commands if text.encode() in command)


def send_again(servers, command):
    """Repeat a write to the moved shard, as a Clerk does that got no response. It gets its stored result."""

    def is_answered(endpoint):
        [reply] = servers.run(lambda: ensureDeferred(call(endpoint, [(KV_WRITE, (command,), {})], servers.reactor)))
        tag, *fields = msgspec.msgpack.decode(reply[HEADER_BYTES:])
        assert tag != "oc" or [outcome[0] for outcome in fields[1]] == ["ok"], fields
        return tag == "oc"

    wait_until(lambda: any(map(is_answered, endpoints(DESTINATION))), "a leader has responded")


def check_keys(clerk, contents, keeping):
    expected = {key: value for shard in contents["shards"] for key, value in shard.items()}
    assert expected.items() >= {key: value for key, value in PLAIN.items() if key.startswith("text/")}.items()
    found = {key: value for shard in scan_all(clerk) for key, value in shard.items()}
    changes = {contents["during_move"]: DURING_MOVE}
    changes |= {key: UNCOMMITTED * (int(gid) in keeping) + "!" for gid, key in contents["uncommitted"].items()}
    for pair in contents["transactions"]:  # each may commit or abort
        changes |= dict.fromkeys(pair, IN_TRANSACTION * found[pair[0]].endswith(IN_TRANSACTION))
    assert found == expected | {key: expected[key] + change for key, change in changes.items()}
    assert {key: found[key] for key in PLAIN if key not in changes} == {
        key: described(value) for key, value in PLAIN.items() if key not in changes
    }
    assert found["appended"] == "early,late," and "late/deleted" not in found
    now = revisions(clerk)
    for key, (revision, version) in contents.get("revisions", {}).items():
        assert now[key][0] >= revision if key in changes else now[key] == [revision, version], key


def check_features(clerk, redis, archive, is_restored=False):
    for phase in PHASES:
        if archive.first.data_format > 1 and not is_restored:
            assert 0 < clerk.entry(f"{phase}/expiring").ttl <= DAY_SECONDS and clerk.entry(f"{phase}/leased").lease
        if archive.first.has_queues and not is_restored:
            with clerk.queue(phase).next() as job:
                assert (job.value, clerk.queue(phase).count()) == ("waiting", 2)
        if archive.has_collections:
            assert redis.get(f"{phase}/string") == "v" and redis.expiretime(f"{phase}/string") == YEAR_2100
            assert redis.lrange(f"{phase}/list", 0, -1) == redis.zrange(f"{phase}/sorted", 0, -1) == MEMBERS
            assert redis.smembers(f"{phase}/set") == {*redis.hkeys(f"{phase}/hash")} == {*MEMBERS}
            assert redis.xrange(f"{phase}/stream") == [("1-1", {"field": "v"})]
            assert redis.xpending(f"{phase}/stream", "group")["pending"] == 1


def check_backup(archive, contents):
    """A restore leaves out the keys that have a lease: the marked one, and the claim of each job that is taken."""
    expected = {key: value for shard in contents["shards"] for key, value in shard.items()}
    with RealStore(redis=True, default=False) as store, Clerk(store.endpoint, timeout=LIMIT_SECONDS) as clerk:
        run_kv("-c", store.endpoint, "--timeout", LIMIT_SECONDS, "restore", "backup", status=0)
        found = {key: value for shard in scan_all(clerk) for key, value in shard.items()}
        if archive.release.commit == LEVEL_4:  # its backups do not mark such keys
            assert found == expected
        else:
            assert found == {key: value for key, value in expected.items() if not re.search("/leased|/worker/", key)}
        with Redis.from_url(store.redis_url, decode_responses=True) as redis:
            check_features(clerk, redis, archive, is_restored=True)


def check_node(archive):
    """The archive has no private keys, so the file gets a new CA, as the manual describes for a restored cluster."""
    authority = Authority(Path("certs"), LABEL, 1)
    authority.issue(Identity(LABEL, "node", "1"), HOSTS)
    with Servers() as servers:
        server = servers.start("kv-node", "--data", "node", "--listen", "tcp:0:interface=127.0.0.1", *tls("node-1"))
        endpoint = f"tls:127.0.0.1:{server.address.port}"
        if archive.release.has_hosts:
            text = re.sub(r"tls:127\.0\.0\.1:\d+", endpoint, Path("app.toml").read_text())
            text = re.sub(r"(?s)-----BEGIN.*-----\n", Path("certs/ca.pem").read_text(), text)
            Path("app.toml").write_text(text)
            clerk = Clerk(credentials="app.toml", timeout=LIMIT_SECONDS)
        else:
            credentials = Credentials("certs/ca.pem", user="app", secret=read_secret("app.secret"))
            clerk = Clerk(endpoint, credentials=credentials, timeout=LIMIT_SECONDS)
        with clerk:
            clerk.append("app/greeting", " again")
            assert clerk.get("app/greeting") == "hello again"
            with pytest.raises(NotAuthorized):
                clerk.put("other", "v")


def check_host(archive):
    if not archive.release.has_hosts or sys.platform != "linux":  # only Linux has several loopback addresses
        return
    with RealHosts(".") as hosts:
        hosts.restart(1, "--address", hosts.address(1))
        wait_until(lambda: "Clients use" in hosts.log(1), "the host has stored its new address")
        assert hosts.settle(1) == {1: ["controller-1", "group-1-1"]}
        overview = hosts.overview()
        [host] = overview["hosts"]
        assert (host["zone"], overview["settings"]["replicas"]) == (ZONE, 1)
        if archive.release.level >= 2:  # earlier hosts did not store their options
            options = json.loads((hosts.data(1) / "host.json").read_text())["options"]
            assert float(options["history-seconds"]) == HISTORY_SECONDS
        with Clerk(host["endpoint"], timeout=LIMIT_SECONDS) as clerk:
            assert clerk.get_many(["app/greeting", "app/from host"]) == dict.fromkeys(
                ["app/greeting", "app/from host"], "hello"
            )


def test_each_release_in_the_news_has_an_archive():
    released = re.findall(r"^## (\S+) \(\d", (ROOT / "NEWS.md").read_text(), re.MULTILINE)
    assert {*released} - {__version__} <= {archive.release.version for archive in ARCHIVES.values()}
    assert {path.name for path in FOLDER.iterdir()} == {f"{name}.tar.xz" for name in ARCHIVES}
