"""Continuous backups of real servers: a kv-node, the command ``archive``, and three hosts."""

import json
import os
import shutil
import signal
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from tests.support import real_hosts
from tests.support.real_processes import COMMAND, LIMIT_SECONDS, run_kv, start_error, wait_until
from twisted_kv import Increment, KVError
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.backup_targets import Target
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.operations.archive.ranges import find_ranges
from twisted_kv.operations.archive.times import exact_text
from twisted_kv.settings.client_environment import read_credentials_file

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="it uses /proc and 127.0.0.0/8")]
ACCOUNTS = [f"account/{number}" for number in range(50)]


def values_at(folder, time):
    dump = run_kv("dump", "--from", folder, "--at", time, status=0).output
    return {row["key"]: row["value"] for row in map(json.loads, dump.splitlines())}


def archivers(folder):
    """Return the IDs of the processes that archive to a test's folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            found += [int(process.name)] * (f'["archive","{folder}"'.encode() in (process / "cmdline").read_bytes())
    return found


class Watched:
    """A store, as its administrator sees it."""

    def __init__(self, kv):
        self.kv = kv

    def status(self):
        return json.loads(self.kv("status", "--json") or "{}")

    def archive(self):
        return self.status().get("backups", {}).get("archive") or {}

    def wait_until_restorable(self):
        """Wait until everything so far can be restored."""
        now = time.time()

        def is_restorable():
            archive = self.archive()
            return (archive.get("until") or 0) > now and not archive["needs_backup"]

        real_hosts.wait_until(is_restorable, "the changes are archived")

    def journal_bytes(self):
        return sum(each.get("journal_bytes", 0) for members in self.status()["groups"].values() for each in members)

    def wait_until_no_changes_are_kept(self):
        real_hosts.wait_until(lambda: (self.kv("put", "probe", "1"), not self.journal_bytes())[1], "the line has ended")


def watched(*connection):
    return Watched(lambda *arguments: run_kv(*connection, "--timeout", 60, *arguments).output)


@pytest.mark.long
def test_a_node_with_tls_archives_through_restarts_and_a_deleted_destination(real_servers, tmp_path):
    folder, tls, [port] = tmp_path / "backups", tmp_path / "tls", free_ports(1)
    run_kv("certs", "--out", tls, "--host", "127.0.0.1", "node/1", "admin/alice", status=0)

    def files(name):
        return "--tls-ca", tls / "ca.pem", "--tls-cert", tls / f"{name}.pem", "--tls-key", tls / f"{name}.key"

    def start(*options):
        real_servers.start_node(*files("node-1"), *options, port=port)

    start("--backup-to", "backups")
    node = watched("-c", f"tls:127.0.0.1:{port}", *files("admin-alice"))
    node.kv("put", "key", "1")
    real_hosts.wait_until(lambda: "backups is not a directory" in node.kv("status"), "the problem is shown")
    folder.mkdir()
    node.wait_until_restorable()

    os.kill(*archivers(folder), signal.SIGKILL)
    node.kv("put", "key", "2")
    node.wait_until_restorable()
    real_servers.kill("node")
    wait_until(lambda: not archivers(folder), "the archiver has ended with its node")
    start("--backup-to", folder)
    node.kv("put", "key", "3")
    node.wait_until_restorable()
    assert values_at(folder, "latest") == {"key": "3"}
    assert len([*folder.glob("backup-*")]) == len([*folder.glob("changes/*")]) == 1

    shutil.rmtree(folder)
    node.kv("put", "key", "4")
    real_hosts.wait_until(lambda: node.archive()["error"], "the problem is shown")
    folder.mkdir()
    real_hosts.wait_until(lambda: [*folder.glob("*/manifest.json")], "there is a new backup")
    node.wait_until_restorable()
    assert values_at(folder, "latest") == {"key": "4"}

    real_servers.kill("node", signum=signal.SIGTERM)
    start()
    node.wait_until_no_changes_are_kept()


@pytest.mark.long
def test_the_command_archives_until_it_is_stopped_and_continues_afterward(real_servers, tmp_path):
    folder, connection = tmp_path / "backups", ("-c", real_servers.start_node())
    node = watched(*connection)
    assert "create it, or mount it" in run_kv(*connection, "archive", folder, status=1).errors
    folder.mkdir()
    for value in "12":
        node.kv("put", "key", value)
        command = real_servers.spawn_command("archive", [*COMMAND, *connection, "--timeout=60", "archive", "backups"])
        node.wait_until_restorable()
        real_hosts.wait_until(lambda: "can be restored" in node.kv("status"), "status shows the range")
        wait_until(lambda: "can be restored" in real_servers.log("archive"), "the command shows the range")
        command.send_signal(signal.SIGTERM)
        assert command.wait(LIMIT_SECONDS) == 0
        wait_until(lambda: not archivers(folder), "the archiver has ended with the command")
        assert values_at(folder, "latest") == {"key": value}
    assert len([*folder.glob("backup-*")]) == len([*folder.glob("changes/*")]) == 1
    node.kv("put", "key", "3")
    assert node.journal_bytes() and "no longer keep" in node.kv("archive", folder, "--end")
    assert not node.journal_bytes() and "backups" not in node.status()


@pytest.mark.parametrize(
    ("options", "reason"),
    [(("--backup-keep", 3), "need --backup-to"), (("--backup-to", "s3://id:secret@bucket"), "into the environment")],
)
def test_a_node_does_not_start_with_backup_options_that_cannot_work(tmp_path, options, reason):
    assert reason in start_error(tmp_path, "kv-node", "--data", "node", *options)


class Transfers:
    """Tellers that move money between accounts. Each transfer also counts up the key of its teller."""

    def __init__(self, file, count=3):
        controllers, credentials = read_credentials_file(str(file))
        self._clerk, self._stopping = Clerk(controllers, credentials=credentials, timeout=5), threading.Event()
        self.acknowledged = []
        self._threads = [threading.Thread(target=self._run, args=(each,), daemon=True) for each in range(count)]
        for thread in self._threads:
            thread.start()

    def _run(self, teller):
        random, key, count = Random(teller), f"teller/{teller}", 0
        while not self._stopping.wait(0.02):
            source, destination = random.sample(ACCOUNTS, 2)
            with suppress(KVError):
                self._clerk.transact(then=[Increment(source, -7), Increment(destination, 7), Increment(key, 1)])
                count += 1
                self.acknowledged.append((time.time(), key, count))

    def wait_for_more(self, count=200):
        count += len(self.acknowledged)
        wait_until(lambda: len(self.acknowledged) >= count, "the tellers transfer money")

    def close(self):
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        self._clerk.close()


def controller_leader(hosts):
    leaders = (
        int(host["name"].rpartition(".")[2])
        for host in hosts.overview()["hosts"]
        if any(each["gid"] == 0 and each["role"] == "leader" for each in host["servers"])
    )
    return next(leaders, None)


@pytest.mark.long
def test_any_time_has_the_right_total_although_a_host_dies_and_shards_move(tmp_path, record_property):
    folder = tmp_path / "backups"
    folder.mkdir()
    with real_hosts.RealHosts(tmp_path) as hosts:
        hosts.found("--replace-after", 3600, "--groups", 2, count=3, servers=2)
        store = Watched(lambda *arguments: hosts.kv(*arguments, status=None))
        hosts.kv("load", "-", input="".join([f'{{"key": "{key}", "value": "100"}}\n' for key in ACCOUNTS]))
        hosts.kv("host", "set", "--backup-to", folder)
        store.wait_until_restorable()
        assert len([*folder.glob("backup-*")]) == 1
        transfers = Transfers(hosts.credentials())

        def move_shards():
            owners = store.status()["config"]["shards"]
            first, second = sorted({*owners})
            for gid, other in ((first, second), (second, first)):
                for shard in [shard for shard, owner in enumerate(owners) if owner == gid][:2]:
                    hosts.kv("move", shard, other)

        try:
            move_shards()
            leader = real_hosts.wait_until(lambda: controller_leader(hosts), "a controller leads")
            hosts.kill(leader)
            hosts.admin = leader % 3 + 1
            transfers.wait_for_more()
            move_shards()
            hosts.restart(leader)
            transfers.wait_for_more()
            store.wait_until_restorable()
            archived_at = store.archive()["until"]
            transfers.wait_for_more(100)
            hosts.kill(*hosts.processes)
        finally:
            transfers.close()
        wait_until(lambda: not archivers(folder), "the archiver has ended with its controller")

    [found] = find_ranges(Target(str(folder)))
    random, began_at = Random(1), transfers.acknowledged[0][0]
    times = [exact_text(random.uniform(began_at, found.until)) for _ in range(20)]
    states = [values_at(folder, time) for time in [*times, "latest"]]
    assert {sum(int(state[key]) for key in ACCOUNTS) for state in states} == {100 * len(ACCOUNTS)}
    assert len({str(state) for state in states}) > 5 and len(found.bases) == 1
    missing = [at for at, key, count in transfers.acknowledged if count > int(states[-1][key])]
    lost_seconds = transfers.acknowledged[-1][0] - missing[0] if missing else 0.0
    record_property("figures", (len(transfers.acknowledged), len(missing), lost_seconds, found.until - found.since))
    assert all(at > archived_at for at in missing) and lost_seconds <= 10
