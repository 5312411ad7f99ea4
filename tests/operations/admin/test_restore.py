"""What a restore refuses, writes and keeps, also after an interruption."""

import os
import signal
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from threading import Event
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail, succeed
from twisted.python.failure import Failure

from tests.operations.admin.test_backup_directory import DATA, written
from tests.support.inspected_cluster import InspectedCluster
from tests.support.single_calls import SingleCalls
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.command_runner import call_interruptibly
from twisted_kv.client.settings import ClientSettings
from twisted_kv.common.constants import REDIS_PAGE_MARK, REDIS_REGISTER
from twisted_kv.errors import CommandRefused, Unavailable
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import Archive, ArchiveWriter, DamagedBackup, ShardEntry, open_archive
from twisted_kv.operations.admin.import_export import dump
from twisted_kv.operations.admin.import_formats import parse_line
from twisted_kv.operations.admin.key_pages import KeyPage
from twisted_kv.operations.admin.restore import RestoreCounts, following_revision, raise_revisions, restore
from twisted_kv.state_machine.commands import Scanned
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration, shard_of
from twisted_kv.state_machine.keys.key_value_hash import MASK, format_hash, hash_item

CONFIGURATION = next_configuration(empty_configuration(2), [GroupEntry(1, 1, ("e",))], (1, 1))


async def no_preparation() -> None: ...


class Clerk:
    """A store in memory that can fail after some puts."""

    def __init__(self, **data: Any) -> None:
        self.data = data
        self.router = SingleCalls(self)
        self.leased: list[str] = []
        self.puts: list[str] = []
        self.puts_max = 1 << 30

    def put(self, key: str, value: Any, *, ttl: float | None = None, timeout: float) -> Deferred[None]:
        if len(self.puts) >= self.puts_max:
            return fail(Unavailable("gone"))
        self.puts.append(key)
        self.data[key] = value
        return succeed(None)

    def scan(self, shard: int, after: str | None, bytes_max: int, *, timeout: float) -> Deferred[Scanned]:
        keys = sorted(key for key in self.data if shard_of(key, 2) == shard and (after is None or key > after))
        values, ends = tuple(self.data[key] for key in keys[:1]), dict.fromkeys(self.leased, (1000, 7))
        return succeed(Scanned(tuple(keys[:1]), values, len(keys) <= 1, ends=ends))


def run_restore(
    clerk: Clerk, archive: Archive, how: Any = "empty", configuration: Any = CONFIGURATION
) -> RestoreCounts:
    ended: list[Any] = []
    restoring = restore(clerk, configuration, archive, how, 1.0, lambda *_: None, no_preparation, call_interruptibly)
    ensureDeferred(restoring).addBoth(ended.append)
    if isinstance(ended[0], Failure):
        ended[0].raiseException()
    result: RestoreCounts = ended[0]
    return result


@pytest.fixture
def archive(tmp_path: Path) -> Archive:
    return written(tmp_path / "b")


def test_an_empty_cluster_gets_all_keys(archive: Archive) -> None:
    clerk = Clerk()
    assert run_restore(clerk, archive) == RestoreCounts(keys=3, written=3)
    assert clerk.data == DATA


@pytest.mark.parametrize("held", [{"other": "x"}, {"a": "another"}, {"a": b"\xc3\xa4\n"}])
def test_a_cluster_with_other_data_is_refused(archive: Archive, held: dict[str, Any]) -> None:
    clerk = Clerk(**held)
    with pytest.raises(CommandRefused, match="nothing was written: --merge"):
        run_restore(clerk, archive)
    assert clerk.puts == []


def test_a_cluster_whose_only_keys_have_a_lease_counts_as_empty(archive: Archive) -> None:
    clerk = Clerk(listener="x")
    clerk.leased = ["listener", "a"]
    assert run_restore(clerk, archive) == RestoreCounts(keys=3, written=3)
    clerk.data["a"] = "another"
    assert run_restore(clerk, archive, "merge") == RestoreCounts(keys=3, same=2, kept=1)


def test_merge_writes_only_missing_keys(archive: Archive) -> None:
    clerk = Clerk(a="another", c="", other="x")
    assert run_restore(clerk, archive, "merge") == RestoreCounts(keys=3, written=1, same=1, kept=1, others=1)
    assert clerk.data == {**DATA, "a": "another", "other": "x"}
    assert clerk.puts == ["b"]


def test_overwrite_replaces_values_and_deletes_nothing(archive: Archive) -> None:
    clerk = Clerk(a="another", c="", other="x")
    assert run_restore(clerk, archive, "overwrite") == RestoreCounts(keys=3, written=2, replaced=1, same=1, others=1)
    assert clerk.data == {**DATA, "other": "x"}


@pytest.mark.parametrize("how", ["empty", "merge", "overwrite"])
def test_an_interrupted_restore_can_be_continued(archive: Archive, how: str) -> None:
    """An interrupted restore leaves a part of the backup in the cluster, which is then accepted like an empty one."""
    clerk = Clerk()
    clerk.puts_max = 2
    with pytest.raises(Unavailable, match="2 keys are written, 1 are not: run the same command again"):
        run_restore(clerk, archive, how)
    clerk.puts_max = 10
    assert run_restore(clerk, archive, how) == RestoreCounts(keys=3, written=1, same=2)
    assert clerk.data == DATA
    assert run_restore(clerk, archive, how) == RestoreCounts(keys=3, same=3)


def test_damage_is_found_before_the_first_write(archive: Archive) -> None:
    path = archive.directory / archive.manifest.shards[1].file
    path.write_bytes(path.read_bytes()[:-1])
    clerk = Clerk()
    with pytest.raises(CommandRefused, match="damaged"):
        run_restore(clerk, archive)
    assert clerk.puts == []


def test_a_file_that_cannot_be_read_again_ends_the_restore(archive: Archive, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example because a network drive is gone. The message says that keys were written."""
    read: list[int] = []

    def read_pages(self: Archive, entry: ShardEntry, *more: Any, real: Any = Archive.read_pages) -> Iterator[Any]:
        for page in real(self, entry):
            yield from [KeyPage({key: value}) for key, value in page.values.items()]
        read.append(entry.shard)
        if read == [0, 1, 0, 1]:
            raise DamagedBackup(self.directory / entry.file, "Input/output error")

    monkeypatch.setattr(Archive, "read_pages", read_pages)
    clerk = Clerk()
    clerk.router.settings = ClientSettings(round_keys=2)
    with pytest.raises(CommandRefused, match=r"Input/output error.*: 2 keys are written, 1 are not") as refused:
        run_restore(clerk, archive)
    assert len(clerk.puts) == 2 and "nothing was written" not in str(refused.value)


@pytest.mark.parametrize("interrupted", [[0], [0, 1, 0]])
def test_an_interrupt_ends_the_reading_of_files(
    archive: Archive, monkeypatch: pytest.MonkeyPatch, interrupted: list[int]
) -> None:
    """The reactor does not run meanwhile. Otherwise keys would be written after Ctrl-C, perhaps minutes later."""
    read: list[int] = []
    received: list[int] = []
    ended = Event()

    def read_pages(self: Archive, entry: ShardEntry, *more: Any, real: Any = Archive.read_pages) -> Iterator[Any]:
        read.append(entry.shard)
        if read == interrupted:
            os.kill(os.getpid(), signal.SIGINT)
            ended.wait(120)  # the read hangs
        yield from real(self, entry)

    monkeypatch.setattr(Archive, "read_pages", read_pages)
    before = signal.signal(signal.SIGINT, lambda signum, frame: received.append(signum))
    clerk = Clerk()
    try:
        with pytest.raises(CancelledError):
            run_restore(clerk, archive)
        assert (read, received, clerk.puts) == (interrupted, [signal.SIGINT], [])
    finally:
        signal.signal(signal.SIGINT, before)
        ended.set()


def test_a_value_above_the_limit_is_found_before_the_first_write(tmp_path: Path) -> None:
    clerk = Clerk()
    with pytest.raises(CommandRefused, match="the value of 'b' is larger than the 2097152 bytes"):
        run_restore(clerk, written(tmp_path / "large", {"a": "x", "b": "ä" * (1 << 20) + "x"}))
    assert clerk.puts == []


def test_a_cluster_without_groups_is_refused(archive: Archive) -> None:
    with pytest.raises(CommandRefused, match="no group has joined"):
        run_restore(Clerk(), archive, configuration=empty_configuration(2))


def test_the_command_reports_errors_in_one_line(tmp_path: Path) -> None:
    ended = CliRunner().invoke(cli, ["restore", str(tmp_path)])
    assert (ended.exit_code, ended.output.count("\n")) == (1, 1)
    assert "no backup" in ended.output
    assert CliRunner().invoke(cli, ["restore", "--merge", "--overwrite", str(tmp_path)]).exit_code == 2


@pytest.mark.slow
def test_restore_into_a_cluster_with_other_groups_and_shards(tmp_path: Path) -> None:
    data: dict[str, Any] = {f"k{number}": f"v{number}" for number in range(80)} | {"raw": b"\xff", "empty": ""}
    with InspectedCluster(seed=5, groups=2, members=1, controllers=1, shards=8) as old:
        clerk = old.clerk()

        async def fill() -> None:
            for key, value in data.items():
                await clerk.put(key, value)

        old.run(fill())
        archive = take_backup(old, tmp_path / "b")
    assert archive.manifest.content == format_hash(sum(hash_item(*item) for item in data.items()) & MASK)
    with InspectedCluster(seed=6, groups=3, members=1, controllers=1, shards=13) as new:
        other = new.clerk()
        configuration = new.run(other.configuration())
        assert len(configuration.shards) == 13
        restored = new.run(restore(other, configuration, archive, "empty", 5.0, lambda *_: None, no_preparation))
        assert restored == RestoreCounts(keys=len(data), written=len(data))

        async def held() -> dict[str, Any]:
            return {key: await other.get(key, None) for key in data}

        assert new.run(held()) == data


def take_backup(cluster: InspectedCluster, path: Path, is_scheduled: bool = False) -> Archive:
    network = cluster.hub.at(cluster._world.host("administrator"))
    endpoints = cluster.endpoints_of(0)
    taking = Backup(
        network, cluster.clock, Random(1), endpoints, ArchiveWriter(path), 5.0, lambda *_: None, is_scheduled
    )
    cluster.run(taking.take(lambda: "2026-01-01T00:00:00Z"))
    return open_archive(path)


def restore_into(cluster: InspectedCluster, archive: Archive, now: datetime) -> Any:
    """Restore as the command does; return the Clerk."""
    clerk = cluster.clerk()
    network = cluster.hub.at(cluster._world.host("administrator"))
    revision = following_revision(archive.manifest, now)

    async def work() -> None:
        configuration = await clerk.configuration()
        await restore(
            clerk,
            configuration,
            archive,
            "merge",
            5.0,
            lambda *_: None,
            lambda: raise_revisions(clerk, cluster.clock, network, revision, 5.0),
        )

    cluster.run(work())
    return clerk


@pytest.mark.slow
def test_locks_are_free_and_times_to_live_go_on_after_a_restore(tmp_path: Path) -> None:
    """A copy of a lock would be held for ever, and that of a limited counter would never begin again."""
    with InspectedCluster(seed=5, groups=2, members=1, controllers=1, shards=8) as old:
        clerk = old.clerk()

        async def fill() -> None:
            await clerk.put("setting", "blue")
            await clerk.put("limit/ann", "9", ttl=30)
            await clerk.put("worker/1", "here", lease=await clerk.lease(ttl=30))
            await clerk.lock("deploy", ttl=30).acquire()

        old.run(fill())
        archive = take_backup(old, tmp_path / "b")
        lines: list[str] = []
        dumping = dump(clerk, old.run(clerk.configuration()), lines.append, 5.0, lambda *_: None)
        assert old.run(dumping) == (2, 2, 0)
    assert {stored.key: stored.ttl is None for stored in map(parse_line, "".join(lines).splitlines())} == {
        "setting": True,
        "limit/ann": False,
    }
    assert archive.manifest.leased == 2
    stored = {each.key: each.ttl for facts in archive.manifest.shards for each in archive.read_shard(facts)}
    assert stored.keys() == {"setting", "limit/ann"}
    assert stored["setting"] is None and 0 < (stored["limit/ann"] or 0) <= 30
    with InspectedCluster(seed=6, groups=1, members=1, controllers=1, shards=5) as new:
        other = restore_into(new, archive, datetime(2026, 1, 1, tzinfo=UTC))
        new.run(other.lock("deploy", wait=1).acquire())
        assert new.run(other.get("limit/ann", None)) == "9"
        new.pass_time(40)
        assert new.run(other.get("limit/ann", None)) is None
        assert new.run(other.get("setting", None)) == "blue"


def test_a_collection_of_redis_is_written_before_its_pages_and_its_entry_in_the_register(tmp_path: Path) -> None:
    """A listener that sweeps during the restore would otherwise delete the pages, or forget them."""
    names = [f"redis:{number}" for number in range(10)]
    stages = [names, [name + REDIS_PAGE_MARK for name in names], [REDIS_REGISTER + name for name in names]]
    with InspectedCluster(groups=1, members=1, controllers=1, shards=4) as old:
        old.run(old.clerk().put_many({key: "" for keys in reversed(stages) for key in keys}))
        archive = take_backup(old, tmp_path / "b")
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as new:
        clerk = restore_into(new, archive, datetime(2026, 1, 1, tzinfo=UTC))
        revisions = [each for keys in stages for each in sorted(new.run(clerk.entry(key)).revision for key in keys)]
    assert revisions == sorted(revisions)


@pytest.mark.slow
def test_the_tokens_of_locks_never_go_back(tmp_path: Path) -> None:
    """A resource that has seen a higher token would refuse every holder.

    After the backup, the lost cluster went on for a while. So did another one that was restored from the same backup.
    """

    async def take_lock(clerk: Any) -> int:
        async with clerk.lock("deploy") as lock:
            token: int = lock.token
            return token

    tokens: list[int] = []
    with InspectedCluster(seed=5, groups=2, members=1, controllers=1, shards=8) as old:
        clerk = old.clerk()
        old.run(take_lock(clerk))
        archive = take_backup(old, tmp_path / "b")
        tokens += [old.run(take_lock(clerk)) for _ in range(5)]
    for day in (2, 3):
        with InspectedCluster(seed=day, groups=2, members=1, controllers=1, shards=5) as new:
            clerk = restore_into(new, archive, datetime(2026, 1, day, tzinfo=UTC))
            tokens += [new.run(take_lock(clerk)) for _ in range(5)]
    assert tokens == sorted(set(tokens))


@pytest.mark.slow
def test_a_lock_is_still_held_after_a_merge(tmp_path: Path) -> None:
    """Its holder watches the shard, whose history ends when the revisions are raised."""
    with InspectedCluster(seed=5, groups=1, members=3, controllers=1, shards=3) as cluster:
        lock = cluster.clerk().lock("deploy", ttl=5)
        cluster.run(lock.acquire())
        cluster.pass_time(5)
        lost = lock.lost
        archive = take_backup(cluster, tmp_path / "b")
        other = restore_into(cluster, archive, datetime(2026, 1, 2, tzinfo=UTC))
        cluster.pass_time(30)
        assert not lost.called
        with pytest.raises(Unavailable):
            cluster.run(other.lock("deploy", wait=5).acquire())
        cluster.run(lock.release())
        cluster.run(other.lock("deploy", wait=5).acquire())


def test_revisions_are_not_raised_for_a_backup_without_any(archive: Archive) -> None:
    """It is of a release whose servers do not know the request. A clock that is behind counts as the same time."""
    assert following_revision(archive.manifest, datetime(2026, 1, 2, tzinfo=UTC)) == 0
    counted = msgspec.structs.replace(archive.manifest, revision=7)
    assert following_revision(counted, datetime(2025, 1, 1, tzinfo=UTC)) == 7
    assert following_revision(counted, datetime(2026, 1, 1, 0, 0, 1, tzinfo=UTC)) == 1_000_007
