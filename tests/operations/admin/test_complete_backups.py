"""A copy of a store has the order of its jobs and its users; it can be checked, and restored in part."""

import json
import stat
import tracemalloc
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.operations.admin.test_directory_keys import stopped
from tests.operations.admin.test_restore import no_preparation, restore_into, take_backup
from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv.cli.all_commands import cli
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin import key_pages
from twisted_kv.operations.admin.backup import read_users
from twisted_kv.operations.admin.backup_directory import USERS, ArchiveWriter, DamagedBackup
from twisted_kv.operations.admin.directory_keys import read_keys
from twisted_kv.operations.admin.import_export import dump, load
from twisted_kv.operations.admin.restore import RestoreCounts, differing_users, restore, restore_users
from twisted_kv.operations.admin.restore_comparison import CheckCounts, KeySelection, check_restore
from twisted_kv.state_machine.users import Verifier

NOW = datetime(2026, 1, 1, tzinfo=UTC)
VERIFIER = Verifier(bytes(16), 1 << 14, b"s" * 32, b"k" * 32)


def small_cluster(seed: int = 1, **options) -> InspectedCluster:
    return InspectedCluster(**{"seed": seed, "groups": 2, "members": 1, "controllers": 1, "shards": 4, **options})


def dumped(cluster: InspectedCluster, prefix: str = "") -> list[str]:
    clerk, texts = cluster.clerk(), list[str]()
    cluster.run(dump(clerk, cluster.run(clerk.configuration()), texts.append, 5, lambda *_: None, prefix=prefix))
    return "".join(texts).splitlines()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["backup", "dump", "directory"])
def test_jobs_keep_their_order(tmp_path: Path, way: str) -> None:
    """Also if a leader dies meanwhile. The names of the jobs of older clients are random."""
    knobs = knobs_with(bulk_keys=10, round_keys=150)
    with small_cluster(groups=1, knobs=knobs) as old:
        clerk = old.clerk()
        for number in range(100):
            name = f"{number * 37 % 100:016x}"
            job = {f"queue/{{mail}}/value/{name}": str(number), f"queue/{{mail}}/waiting/{name}": "0"}
            old.run(clerk.put_many(job, atomic=True))
        for value, priority in (("last", -1), ("first", 1)):
            old.run(clerk.queue("mail").put(value, priority=priority))
        archive, lines = take_backup(old, tmp_path / "b"), dumped(old)
        if way == "directory":
            lines = b"".join(map(key_pages.encode_page, read_keys(stopped(old, "g100-1")))).decode().splitlines()
    with small_cluster(2, groups=1, members=3, knobs=knobs) as new:
        clerk = new.clerk()
        new.network(loss=0.1, duplicates=0.1, delay=(0.001, 0.03))
        new.clock.callLater(0.5, lambda: new._open_cluster.kill(new.leader(100) or "g100-1"))
        if way == "backup":
            new.run(restore(clerk, new.run(clerk.configuration()), archive, "empty", 60, print, no_preparation))
        else:
            new.run(load(clerk, lines, 60, print))
        new.network()

        async def work() -> list[str]:
            queue, values = clerk.queue("mail"), []
            while await queue.count():
                async with await queue.next() as job:
                    values.append(job.value)
            return values

        assert new.run(work()) == ["first", *map(str, range(100)), "last"]
        assert len(new.dead) == 1


@pytest.mark.slow
def test_the_memory_of_a_backup_does_not_grow_with_jobs_and_times_to_live(tmp_path: Path) -> None:
    def peak(pages: int) -> int:
        archive = ArchiveWriter(tmp_path / str(pages))
        part, final = archive.create_file(0, 1), archive.create_file(0, "final")
        tracemalloc.start()
        for page in range(pages):
            keys = [f"queue/{{a}}/waiting/{page}-{number}" for number in range(500)]
            part.ends.add(dict.fromkeys(keys, '{"ttl_ms": 9000}'))
            part.add(dict.fromkeys(keys, "0" * 200), dict.fromkeys(keys, page))
        part.finish()
        [*part.copy_to(final)]
        size = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert final.keys == 500 * pages
        part.discard()
        final.discard()
        return size

    assert peak(30) < 1.2 * peak(6)


def test_a_full_temporary_file_is_named_as_the_cause() -> None:
    ends = key_pages.StoredEnds()
    ends._database.execute("PRAGMA max_page_count = 5")
    with pytest.raises(OSError, match=r"disk is full.*TMPDIR"):
        ends.add({"key": "x" * 100_000})
    ends.close()


def test_rate_limits_come_back_with_their_users(tmp_path: Path) -> None:
    with small_cluster() as cluster:
        admin = cluster.controller_clerk()
        cluster.pass_time(5)
        for name in ("ann", "shop"):
            cluster.run(admin.set_user(name))
        cluster.run(admin.edit_user("shop", rate=50))
        cluster.settle()
        archive = take_backup(cluster, tmp_path / "b")
        users, rates = archive.read_users(), archive.read_rates()
        cluster.run(admin.edit_user("shop", rate=0))
        cluster.run(admin.edit_user("ann", rate=7))
        assert differing_users(users, cluster.run(admin.users()), rates) == ["ann", "shop"]
        cluster.run(restore_users(admin, users, True, 5, rates))
        assert cluster.run(admin.users()).rates == (("shop", 50),)


def test_users_come_back_with_their_rights_and_passwords(tmp_path: Path) -> None:
    with small_cluster() as old:
        admin = old.controller_clerk()
        old.run(admin.set_user("shop", reads=[""], writes=["shop/"], verifier=VERIFIER))
        old.run(admin.set_user("ann", admin=True))
        old.settle()
        archive = take_backup(old, tmp_path / "b")
    users = archive.read_users()
    assert stat.S_IMODE((archive.directory / USERS).stat().st_mode) == 0o600
    with small_cluster(2) as new:
        admin = new.controller_clerk()
        network = new.hub.at(new._world.host("administrator"))

        def differing():
            group, version = new.run(admin.query()).members[0], new.run(admin.users()).version
            return differing_users(users, new.run(read_users(network, new.clock, group, version, 5)))

        assert differing() == ["ann", "shop"]
        new.run(admin.set_user("ann", reads=["ann/"]))
        assert differing() == ["ann", "shop"]
        assert new.run(restore_users(admin, users, False, 5)) == (["shop"], ["ann"])
        assert differing() == ["ann"]
        other_password = Verifier(bytes(16), 1 << 14, b"t" * 32, b"k" * 32)
        new.run(admin.set_user("shop", reads=[""], writes=["shop/"], verifier=other_password))
        assert differing() == ["ann", "shop"]
        assert new.run(restore_users(admin, users, True, 5)) == (["ann", "shop"], [])
        assert differing() == []
        new.settle()
        assert take_backup(new, tmp_path / "again").read_users() == users
    assert (users[1].writes, users[1].verifier) == (("shop/",), VERIFIER)
    (archive.directory / USERS).write_text((archive.directory / USERS).read_text().replace("false", "true"))
    with pytest.raises(DamagedBackup, match=USERS):
        [*archive.verify()]


def test_a_prefix_undoes_the_mistake_of_one_application(tmp_path: Path) -> None:
    shop = {"shop/": "root", **{f"shop/{number}": "right" for number in range(20)}}
    with small_cluster() as cluster:
        clerk = cluster.clerk()
        cluster.run(clerk.put_many({**shop, "shop": "old", "shop0": "old", "web/a": "old"}))
        archive = take_backup(cluster, tmp_path / "b")
        assert sorted(json.loads(line)["key"] for line in dumped(cluster, "shop/")) == sorted(shop)
        newer = {"shop": "new", "shop0": "new", "web/b": "new"}
        cluster.run(clerk.put_many({**newer, "shop/": "wrong", "shop/extra": "x"}))
        cluster.run(clerk.delete_many(["shop/1", "shop/2", "web/a"]))

        def restored(mode):
            configuration = cluster.run(clerk.configuration())
            steps = print, no_preparation
            return cluster.run(
                restore(clerk, configuration, archive, mode, 5, *steps, selection=KeySelection(["shop/"]))
            )

        with pytest.raises(CommandRefused, match="holds 1 keys that are not in the backup and 1 with another value"):
            restored("empty")
        assert restored("overwrite") == RestoreCounts(keys=21, written=3, replaced=1, same=18, others=1)
        assert cluster.run(clerk.get_many([*shop, *newer, "web/a"])) == shop | newer


def test_a_job_that_has_changed_its_state_is_left_as_it_is(tmp_path: Path) -> None:
    """It would otherwise wait and be failed at once. A job that is done comes back."""
    with small_cluster() as cluster:
        clerk = cluster.clerk()
        queue = clerk.queue("mail", attempts_max=1)

        async def fail() -> None:
            await (await queue.next()).give_back()

        for id in ("retried", "failed", "done"):
            cluster.run(queue.put(id, id=id))
        cluster.run(fail())
        archive = take_backup(cluster, tmp_path / "b")
        cluster.run(fail())
        cluster.run(cluster.run(queue.next()).finish())
        cluster.run(queue.retry("retried"))
        configuration = cluster.run(clerk.configuration())
        done = cluster.run(restore(clerk, configuration, archive, "overwrite", 5, print, no_preparation))
        states = [(job.id, job.state) for job in cluster.run(queue.jobs())]
        assert sorted(states) == [("done", "waiting"), ("failed", "failed"), ("retried", "waiting")]
        counts = cluster.run(queue.counts())
        assert (counts.waiting, counts.failed, done.written, done.kept) == (2, 1, 2 + 3, 4), "the 3 ids expire"


def test_the_check_finds_missing_and_different_keys_but_allows_expired_and_other_ones(tmp_path: Path) -> None:
    with small_cluster() as old:
        old.run(old.clerk().put_many({f"k{number}": "é" for number in range(20)}))
        old.run(old.clerk().put("brief", "x", ttl=15))
        archive = take_backup(old, tmp_path / "b")
    with small_cluster(2) as new:
        clerk = restore_into(new, archive, NOW)
        new.run(clerk.put("other", "x"))

        def check(age):
            return new.run(check_restore(clerk, archive, KeySelection(), lambda: age, 5, print))

        assert check(0) == CheckCounts(keys=21, same=21)
        new.pass_time(20)
        assert check(0).examples == ["brief"], "it cannot have expired"
        new.run(clerk.put("k1", "é".encode()))
        new.run(clerk.delete("k2"))
        found = check(20)
        assert sorted(found.examples) == ["k1", "k2"]
        assert found == CheckCounts(21, same=18, expired=1, missing=1, different=1, examples=found.examples)


def test_a_backup_is_verified_without_a_cluster(tmp_path: Path) -> None:
    with small_cluster() as old:
        old.run(old.clerk().put_many({f"k{number}": "v" for number in range(20)}))
        archive = take_backup(old, tmp_path / "b")
    ended = CliRunner().invoke(cli, ["verify-backup", str(archive.directory)])
    assert ended.exit_code == 0 and "20 keys" in ended.output and "is complete and undamaged" in ended.output
    file = archive.directory / archive.manifest.shards[-1].file
    file.write_bytes(file.read_bytes()[:-9])
    ended = CliRunner().invoke(cli, ["verify-backup", str(archive.directory)])
    assert ended.exit_code == 1 and f"{file} is damaged" in ended.output
