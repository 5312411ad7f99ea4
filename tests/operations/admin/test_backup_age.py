"""Timers keep running while a backup or a dump is stored, and one wrong clock does not change that."""

import subprocess
import sys
from datetime import UTC, datetime

import pytest
from twisted.internet.defer import ensureDeferred, fail, succeed
from twisted.internet.task import Clock

from tests.listeners.redis.conftest import cluster, server  # noqa: F401
from tests.listeners.redis.test_redis_dumps import backed_up, dumped, restored, target  # noqa: F401
from tests.listeners.redis.test_redis_dumps import fill as fill_redis
from tests.operations.admin.test_complete_backups import small_cluster
from tests.operations.admin.test_restore import no_preparation, take_backup
from tests.support.real_processes import wait_until
from twisted_kv.blocking import Clerk
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.cluster_time import ClusterTime, read_cluster_time
from twisted_kv.operations.admin.import_export import dump, load
from twisted_kv.operations.admin.restore import restore
from twisted_kv.operations.admin.restore_comparison import KeySelection, check_restore
from twisted_kv.state_machine.redis_values.paged_values import owner_of_page

NOON, DAY = 1_800_000_000, 86400


def time_by(own, **servers):
    """Return the time of a command whose clock is ahead by ``own``. A server's name is its host and its port."""

    class Network:
        def ask(self, endpoint, name, timeout):
            ahead = servers["".join(endpoint.split(":")[1:])]
            return fail(OSError()) if ahead is None else succeed(NOON + ahead)

    endpoints = [f"tcp:{name[0]}:{name[1:]}" for name in servers]
    return ensureDeferred(read_cluster_time(Network(), Clock(), endpoints, lambda: NOON + own)).result


@pytest.mark.parametrize("wrong", [DAY, -DAY])
def test_one_wrong_clock_is_outvoted_or_noticed(wrong):
    assert time_by(wrong, a1=0, b1=0).now() == NOON
    assert time_by(wrong, a1=wrong, a2=wrong, a3=wrong, b1=0, c1=0).now() == NOON, "a machine has one vote"
    assert time_by(3, a1=0).now() == time_by(0, a1=None).now() == NOON
    for undecided in time_by(wrong, a1=0), time_by(0, a1=wrong), time_by(wrong, a1=wrong, b1=0, c1=None):
        assert undecided.latest() == datetime.fromtimestamp(NOON + max(wrong, 0), UTC)
        with pytest.raises(CommandRefused, match=r"the clocks disagree .* for a, .* for this command.* --age"):
            undecided.seconds_since(NOON - 60)


def test_data_from_the_future_or_without_a_time_has_no_age():
    now = time_by(0, a1=0)
    assert (now.seconds_since(NOON - 60), now.seconds_since(NOON + 1)) == (60, 0)
    for saved_at in NOON + 60, None:
        with pytest.raises(CommandRefused, match="--age"):
            now.seconds_since(saved_at)


def fill(store):
    clerk = store.clerk()
    for key, ttl in {"token": 100, "session": 1000, "setting": None}.items():
        store.run(clerk.put(key, "old", ttl=ttl))
    for delay in 100, 1000:
        store.run(clerk.queue("mail").put("reminder", delay=delay))
    return clerk


def restore_aged(store, archive, mode, age):
    clerk = store.clerk()
    configuration = store.run(clerk.configuration())
    return store.run(restore(clerk, configuration, archive, mode, 5, print, no_preparation, age=age))


def check(store, archive, age, finds_added=False):
    return store.run(check_restore(store.clerk(), archive, KeySelection(), lambda: age, 5, print, finds_added))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["empty", "merge", "overwrite", "replace", "dump"])
def test_expired_keys_stay_expired_and_overdue_jobs_are_due(tmp_path, way):
    with small_cluster() as old:
        clerk, texts = fill(old), []
        archive = take_backup(old, tmp_path / "b")
        old.run(dump(clerk, old.run(clerk.configuration()), texts.append, 5, print, cluster_time=lambda: NOON - 400))
    with small_cluster(2) as new:
        clerk = new.clerk()
        if way == "dump":
            lines = "".join(texts).splitlines()
            done = new.run(load(clerk, lines, 5, print, age=lambda: succeed(time_by(0))))
        else:
            done = restore_aged(new, archive, way, lambda: 400)
            assert restore_aged(new, archive, way, lambda: 400).expired == 3, "it can be repeated"
        assert done.expired == 3 and not new.run(clerk.exists("token"))
        assert 590 < new.run(clerk.entry("session")).ttl <= 600 and new.run(clerk.entry("setting")).ttl is None
        counts = new.run(clerk.queue("mail").counts())
        assert (counts.waiting, counts.delayed) == (1, 1)
        found = check(new, archive, 400, finds_added=True)
        assert (found.expired, found.examples) == (3, [])


@pytest.mark.slow
def test_the_check_reports_restarted_timers_and_only_replace_deletes_a_revived_key(tmp_path):
    with small_cluster() as store:
        clerk = fill(store)
        archive = take_backup(store, tmp_path / "b")
        assert "session" in check(store, archive, 400).examples
        assert check(store, archive, 400, finds_added=True).added == 3
        restore_aged(store, archive, "overwrite", lambda: 400)
        assert store.run(clerk.exists("token")) and not check(store, archive, 400).examples
        assert restore_aged(store, archive, "replace", lambda: 400).deleted == 3


@pytest.mark.slow
def test_an_unknown_age_stops_only_a_restore_of_expiring_keys(tmp_path):
    def unknown():
        return ClusterTime(Clock(), 0, {"a": DAY}).seconds_since(0)

    with small_cluster() as old:
        old.run(old.clerk().put("setting", "old"))
        timeless = take_backup(old, tmp_path / "a")
        fill(old)
        timed = take_backup(old, tmp_path / "b")
    with small_cluster(2) as new:
        with pytest.raises(CommandRefused, match="--age"):
            restore_aged(new, timed, "empty", unknown)
        assert new.run(new.clerk().count()) == 0
        assert restore_aged(new, timeless, "empty", unknown).written == 1


@pytest.mark.slow
def test_a_backup_includes_the_time_that_the_leader_had_not_logged(tmp_path):
    with small_cluster(groups=1) as store:
        store.run(store.clerk().put("token", "x", ttl=3600))
        store.pass_time(110)
        archive = take_backup(store, tmp_path / "b")
    [stored] = [each for shard in archive.manifest.shards for each in archive.read_shard(shard)]
    assert 3488 < stored.ttl < 3492


@pytest.mark.slow
@pytest.mark.parametrize("way", ["dump", "merge", "overwrite"])
def test_an_expired_collection_is_left_out_with_its_pages(server, target, tmp_path, way):  # noqa: F811
    """Its pages could have the same names as a newer collection's pages."""
    fill_redis(client := server.connect(), "list", "k")
    client.ask("EXPIRE k 100")
    archive, clerk = backed_up(server, tmp_path / "b"), target.cluster.clerk()
    if way == "dump":
        done = target.cluster.run(load(clerk, dumped(server), 5, print, age=400))
    else:
        done = restored(target, archive, way, age=lambda: 400)
    assert done.expired > 2 and not any(map(owner_of_page, target.cluster.run(all_keys(clerk))))
    assert check(target.cluster, archive, 400).examples == []


async def all_keys(clerk):
    return [key async for key in clerk.keys("")]


@pytest.mark.process
@pytest.mark.parametrize(("saves", "restores"), [("backup", "restore"), ("dump", "load")])
def test_the_commands_count_the_age_and_notice_a_wrong_clock(real_servers, tmp_path, saves, restores):
    endpoint = real_servers.start_node()

    def kv(*words, ahead=0):
        script = f"import time; real = time.time; time.time = lambda: real() + {ahead}\n"
        script += "from twisted_kv.cli import start; start()"
        command = [sys.executable, "-c", script, "-c", endpoint, "--timeout=120", *words]
        return subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)

    with Clerk(endpoint, timeout=120) as clerk:
        clerk.put("session", "x", ttl=3600)
        clerk.put("token", "x", ttl=3)
        assert kv(saves, "saved").returncode == 0
        assert "the clocks disagree" in kv(saves, "untimed", ahead=-DAY).stderr
        wait_until(lambda: not clerk.exists("token"), "the token has expired")
        clerk.delete("session")
        for refused in kv(restores, "saved", ahead=DAY), kv(restores, "untimed"):
            assert refused.returncode == 1 and "the clocks disagree" in refused.stderr and clerk.count() == 0
        assert kv(restores, "saved").returncode == 0
        assert [*clerk.keys("")] == ["session"] and clerk.entry("session").ttl < 3598
        clerk.delete("session")
        assert kv(restores, "untimed", "--age=30m").returncode == 0
        assert 1000 < clerk.entry("session").ttl <= 1800
