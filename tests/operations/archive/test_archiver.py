"""The archive has every change once, and each of its states is one that the cluster could have had."""

import errno
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest

from tests.support.archived_cluster import archived_cluster
from tests.support.settings import knobs_with
from twisted_kv import Increment, Is
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.admin.backup_directory import DamagedBackup, open_archive
from twisted_kv.operations.admin.backup_tail import TailReader
from twisted_kv.operations.admin.restore_marks import put_marks
from twisted_kv.operations.archive.archiver import ArchiverSettings
from twisted_kv.operations.archive.ranges import changes_until, find_ranges
from twisted_kv.operations.archive.segments import find_lines
from twisted_kv.replica.assembly import assemble_controller
from twisted_kv.replica.settings import JournalSettings
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.journal_commands import READERS_MAX

pytestmark = pytest.mark.slow
ACCOUNTS = [f"account/{number}" for number in range(12)]


@pytest.fixture
def archived(tmp_path):
    with archived_cluster(tmp_path / "backups") as archived:
        yield archived


def begin(archived):
    """Start archiving a cluster with empty accounts. Return a Clerk and the archiver."""
    clerk = archived.cluster.clerk()
    archived.cluster.run(clerk.put_many(dict.fromkeys(ACCOUNTS, "0")))
    archiver = archived.start_archiver()
    archived.cluster.run(archived.back_up())
    return clerk, archiver


def all_changes(archived):
    found = find_ranges(archived.folder)[-1]
    return [change for segment in changes_until(found.line, found.bases[0]) for change in segment.changes]


def journals(archived):
    machines = [archived.cluster.member(name).machine for gid in (100, 101) for name in archived.cluster.groups[gid]]
    return [copy.unchecked.keys.journal for machine in machines for copy in machine.copies]


def keys_in_both_groups(archived, clerk):
    owners = archived.cluster.run(clerk.configuration()).shards
    return [next(key for key in ACCOUNTS if owners[shard_of(key, len(owners))] == gid) for gid in (100, 101)]


class Transfers:
    def __init__(self, cluster, count=3):
        self.cluster, self.is_running = cluster, True
        self.callers = [cluster.start(self._run(cluster.clerk(), Random(seed))) for seed in range(count)]

    async def _run(self, clerk, random):
        while self.is_running:
            source, destination = random.sample(ACCOUNTS, 2)
            with suppress(KVError):
                await clerk.transact(then=[Increment(source, -7), Increment(destination, 7)])
            await self.cluster.sleep(0.1 * random.random())

    def stop(self):
        self.is_running = False
        for caller in self.callers:
            self.cluster.run(caller)


@pytest.mark.parametrize("long_keys", [None, 1], ids=["batches", "stepwise"])
def test_every_second_has_the_right_total_through_failovers_moves_and_new_archivers(tmp_path, long_keys):
    options = {"knobs": knobs_with(long_keys=long_keys)} if long_keys else {}
    with archived_cluster(tmp_path / "backups", **options) as archived:
        cluster, (clerk, archiver) = archived.cluster, begin(archived)
        admin, transfers = cluster.controller_clerk(), Transfers(cluster)
        for step in range(4):
            cluster.pass_time(1.3)
            cluster.run(admin.move(shard_of(ACCOUNTS[step], 8), 100 + step % 2))
            cluster.kill(killed := cluster.leader(100 + step % 2))
            cluster.pass_time(1.5)
            cluster.restart(killed)
            if step == 1:
                archived.stop_archiver(archiver)
                cluster.pass_time(2)
                archiver = archived.start_archiver()
            if step == 2:
                cluster.run(archived.back_up())
        transfers.stop()
        archived.flush(archiver)
        [found] = find_ranges(archived.folder)
        states = [archived.values_at(found.since + second) for second in range(int(found.until - found.since))]
        assert {sum(map(int, state.values())) for state in states} == {0}
        assert len({str(state) for state in states}) > 5 and not archiver.state.gaps
        for base in found.bases:
            assert archived.values_at(found.until, base) == cluster.run(clerk.get_many(ACCOUNTS))
        units = [change.unit for change in all_changes(archived)]
        assert {units.count(unit) for unit in units} == {2}


@pytest.mark.parametrize("cause", ["put", "get", "get_many", "items", "transact"])
def test_a_write_has_at_least_the_stamp_of_what_its_clerk_has_seen(archived, cause):
    """The archiver raises the stamp of only the first group."""
    cluster, (clerk, archiver) = archived.cluster, begin(archived)
    first, second = keys_in_both_groups(archived, clerk)
    cluster.hub.partition(["archiver"], cluster.groups[101])
    cluster.pass_time(3)
    cluster.run(cluster.clerk().put(first, "1"))

    async def scan():
        return [item async for item in clerk.items(first)]

    calls = {
        "put": lambda: clerk.put(first, "1"),
        "get": lambda: clerk.get(first),
        "get_many": lambda: clerk.get_many([first]),
        "items": scan,
        "transact": lambda: clerk.transact([Is(first, value="1")]),
    }
    cluster.run(calls[cause]())
    cluster.run(clerk.put(second, "2"))
    cluster.heal()
    archived.flush(archiver)
    stamps = {change.new: change.stamp for change in all_changes(archived)}
    assert stamps["2"] >= stamps["1"]


@pytest.mark.parametrize("long_keys", [None, 1], ids=["batches", "stepwise"])
def test_a_transaction_has_at_least_the_stamps_of_its_votes(tmp_path, long_keys):
    """The archiver does not reach the coordinator, and the transaction's Clerk has seen nothing."""
    options = {"knobs": knobs_with(long_keys=long_keys)} if long_keys else {}
    with archived_cluster(tmp_path / "backups", **options) as archived:
        cluster, (clerk, archiver) = archived.cluster, begin(archived)
        first, second = keys_in_both_groups(archived, clerk)
        cluster.hub.partition(["archiver"], cluster.groups[101])
        cluster.pass_time(3)
        cluster.run(clerk.put(first, "1"))
        cluster.run(cluster.clerk().transact(then=[Increment(second, 5), Increment(first, 5)]))
        cluster.heal()
        archived.flush(archiver)
        stamps = {change.new: change.stamp for change in all_changes(archived)}
        assert stamps["5"] == stamps["6"] >= stamps["1"]


def test_a_backup_has_no_effect_without_its_cause(archived):
    """The snapshot of the payments is taken later than that of the orders."""
    cluster, clerk = archived.cluster, archived.cluster.clerk()
    order, payment = keys_in_both_groups(archived, clerk)
    for server in cluster.groups[101]:
        cluster.hub.set_conditions("archiver", server, Conditions(request_seconds=(0.2, 0.2)))

    async def write():
        for number in count(1):
            await clerk.put(order, str(number), ttl=100 if number % 2 else None)
            await clerk.put(payment, str(number))

    writing = cluster.start(write())
    manifest = cluster.run(archived.back_up())
    writing.addErrback(lambda _: None).cancel()
    archive = open_archive(next(Path(archived.folder.location).iterdir()))
    saved = {each.key: each for shard in manifest.shards for each in archive.read_shard(shard)}
    assert int(saved[order].value) - int(saved[payment].value) in (0, 1)
    assert (saved[order].ttl is not None) == int(saved[order].value) % 2


def test_a_change_has_its_time_values_and_expiry_and_a_leased_key_counts_as_absent(archived):
    cluster, (clerk, archiver) = archived.cluster, begin(archived)
    began = archived.now()
    cluster.run(clerk.put("text", "é", ttl=2))
    cluster.run(clerk.append("text", "!"))
    cluster.run(clerk.put("raw", b"\xff"))
    lease = cluster.run(clerk.lease(30))
    cluster.run(clerk.put("raw", "leased", lease=lease))
    cluster.run(clerk.put("raw", "still leased", lease=lease))
    ended = archived.now()
    cluster.pass_time(3)
    archived.flush(archiver)
    put, appended, expired = [change for change in all_changes(archived) if change.key == "text"]
    assert (put.old, put.new, put.ttl, put.keeps_ttl, put.user) == (None, "é", 2, False, "")
    assert (appended.old, appended.new, appended.keeps_ttl) == ("é", "é!", True)
    assert (expired.old, expired.new, expired.user) == ("é!", None, None)
    assert began - 0.02 <= put.time <= ended + 0.02 and expired.time >= began + 2
    assert [change.new for change in all_changes(archived) if change.key == "raw"] == [b"\xff", None]


def test_two_archivers_at_once_store_every_change_once(archived):
    cluster, (clerk, first) = archived.cluster, begin(archived)
    transfers, second = Transfers(cluster, 1), archived.start_archiver()
    cluster.pass_time(12)
    archived.stop_archiver(first)
    transfers.stop()
    archived.flush(second)
    assert len(find_lines(archived.folder)) == 1
    assert archived.values_at(archived.now()) == cluster.run(clerk.get_many(ACCOUNTS))


def test_many_changes_leave_the_journals_sooner(archived):
    cluster, (clerk, archiver) = archived.cluster, begin(archived)
    cluster.run(clerk.put("key", "value"))
    archived.flush(archiver)
    cluster.run(clerk.put_many({f"key{number}": "" for number in range(ArchiverSettings.busy_changes)}))
    archived.wait_until(lambda: not any(map(len, journals(archived))), 2.5)


def test_changes_are_stored_promptly_after_the_clock_is_set_back(archived):
    clerk, archiver = begin(archived)
    archived.flush(archiver)
    archived.offset -= 50
    archived.cluster.run(clerk.put("key", "value"))
    archived.wait_until(lambda: all_changes(archived), 6)


def test_a_short_outage_of_the_destination_loses_nothing_and_frees_the_journals_afterward(archived):
    cluster, (clerk, archiver) = archived.cluster, begin(archived)
    archived.storage_error, times = OSError(errno.ENOSPC, "No space left on device"), []
    for number in range(10):
        cluster.run(clerk.put("key", str(number)))
        cluster.pass_time(2)
        times.append(archived.now())
    assert "No space left" in archiver.state.problem and any(map(len, journals(archived)))
    archived.storage_error = None
    archived.flush(archiver)
    cluster.pass_time(2)
    assert [archived.values_at(time - 0.5)["key"] for time in times] == [*map(str, range(10))]
    assert not archiver.state.problem and not any(map(len, journals(archived)))


def test_a_long_outage_ends_the_line_instead_of_filling_the_groups(tmp_path):
    with archived_cluster(tmp_path / "backups", knobs=knobs_with(journals=JournalSettings(20_000))) as archived:
        cluster, (clerk, archiver) = archived.cluster, begin(archived)
        archived.storage_error = OSError("the storage is down")
        for number in range(60):
            cluster.run(clerk.put("key", f"{number:1000}"))
            cluster.pass_time(0.1)
        assert max(journal.bytes for journal in journals(archived)) < 60_000
        archived.storage_error = None
        archived.wait_until(lambda: archiver.state.gaps and archiver.state.line)
        cluster.run(archived.back_up())
        cluster.run(clerk.put("after", "the gap"))
        archived.flush(archiver)
        old, new = find_ranges(archived.folder)
        assert old.until < new.since
        assert archived.values_at(new.until) == cluster.run(clerk.get_many([*ACCOUNTS, "key", "after"]))
        assert {name for journal in journals(archived) for name in journal.readers} == {new.line.name}


def test_entries_that_are_being_deleted_do_not_count_toward_the_limit(tmp_path):
    with archived_cluster(
        tmp_path / "backups", members=1, knobs=knobs_with(journals=JournalSettings(20_000))
    ) as archived:
        cluster, (clerk, archiver) = archived.cluster, begin(archived)
        archived.stop_archiver(archiver)
        cluster.pass_time(1)
        for journal in journals(archived):
            for number in range(1000):
                journal.add(number, "key", "new", None, 0, 0)
            next(journal.close([archiver.state.line]))  # only its first slice
        cluster.run(clerk.put_many(dict.fromkeys(ACCOUNTS, "1")))


def test_the_reader_of_a_killed_backup_is_removed(tmp_path):
    with archived_cluster(tmp_path / "backups", knobs=knobs_with(brief_seconds=5.0)) as archived:
        cluster, (_, archiver) = archived.cluster, begin(archived)
        cluster.run(TailReader(archived.make_feed(), cluster.clock, Random(2)).begin(5))
        cluster.pass_time(0.5)
        assert {len(journal.readers) for journal in journals(archived)} == {2}
        cluster.pass_time(8)
        assert {name for journal in journals(archived) for name in journal.readers} == {archiver.state.line}


def test_killed_backups_do_not_keep_the_next_one_from_becoming_a_base(archived):
    cluster, (_, archiver) = archived.cluster, begin(archived)
    for seed in range(READERS_MAX):
        cluster.run(TailReader(archived.make_feed(), cluster.clock, Random(100 + seed)).begin(5))
    assert cluster.run(archived.back_up()).configuration["lines"] == [archiver.state.line]


def test_an_emptied_folder_gets_a_new_line(archived):
    _, archiver = begin(archived)
    archived.flush(archiver)
    archived.cluster.pass_time(2)
    archived.stop_archiver(archiver)
    for segment in sorted(Path(archived.folder.location).glob("changes/*/*/*"))[1:]:
        segment.unlink()
    assert archived.start_archiver().state.line != archiver.state.line


def test_ending_the_line_stops_the_recording(archived):
    clerk, archiver = begin(archived)
    archived.stop_archiver(archiver)
    archived.end_line(archiver)
    archived.cluster.run(clerk.put("key", "value"))
    archived.cluster.settle()
    assert not any(journal.is_kept or len(journal) for journal in journals(archived))


@pytest.mark.parametrize("damage", ["flipped", "truncated", "missing", "renamed"])
def test_a_damaged_or_missing_segment_is_noticed(archived, damage):
    clerk, archiver = begin(archived)
    for number in range(3):
        archived.cluster.run(clerk.put("key", str(number)))
        archived.flush(archiver)
    *_, other, segment, _ = sorted(
        Path(archived.folder.location).glob("changes/*/*/*"), key=lambda path: path.name[-16:]
    )
    content = segment.read_bytes()
    changed = {"flipped": content[:20] + bytes([content[20] ^ 1]) + content[21:], "truncated": content[:-3]}
    segment.write_bytes(changed.get(damage) or other.read_bytes())
    if damage == "missing":
        segment.unlink()
    with pytest.raises(DamagedBackup):
        all_changes(archived)


def test_a_change_between_two_of_the_largest_values_is_archived_and_moves_with_its_shard(tmp_path, monkeypatch):
    def assemble(*arguments):
        return assemble_controller(*arguments[:4], VALUE_BYTES_CEILING)

    monkeypatch.setattr("twisted_kv.simulation.cluster.member_factory.assemble_controller", assemble)
    with archived_cluster(tmp_path / "backups", members=1) as archived:
        cluster, (clerk, archiver) = archived.cluster, begin(archived)
        key, _ = keys_in_both_groups(archived, clerk)
        archived.stop_archiver(archiver)
        for letter in "ab":
            cluster.run(clerk.put(key, letter * VALUE_BYTES_CEILING))
        cluster.run(cluster.controller_clerk().move(shard_of(key, 8), 101))
        archived.wait_until(lambda: shard_of(key, 8) in cluster.leading_member(101).machine.serving, 10)
        archived.flush(archived.start_archiver())
        sizes = [(each.old[0], len(each.old), each.new[0], len(each.new)) for each in all_changes(archived)]
        assert sizes == [("0", 1, "a", VALUE_BYTES_CEILING), ("a", VALUE_BYTES_CEILING, "b", VALUE_BYTES_CEILING)]


def test_a_cluster_that_was_rolled_back_does_not_continue_its_line(tmp_path):
    """Two clusters with one seed stand for the same machines, before and after a return to their snapshots."""
    with archived_cluster(tmp_path / "later") as later:
        clerk, archiver = begin(later)
        later.cluster.run(clerk.put("key", "rolled back"))
        later.cluster.pass_time(10)
        later.flush(archiver)
    with archived_cluster(tmp_path / "backups") as archived:
        clerk, first = begin(archived)
        archived.stop_archiver(first)
        assert first.state.line == archiver.state.line
        shutil.copytree(tmp_path / "later", tmp_path / "backups", dirs_exist_ok=True)
        archived.offset += 60
        second = archived.start_archiver()
        archived.wait_until(lambda: second.state.line not in ("", first.state.line), 10)
        assert second.state.gaps == 1


def test_a_running_feed_notices_a_rollback_of_changes_that_are_not_stored_yet(archived):
    cluster, feed = archived.cluster, archived.make_feed()
    cluster.run(feed.poll(5))
    feed.reader = "line"
    cluster.run(feed.poll(5, 1, opens=True))
    cluster.pass_time(1)
    copies = [(journal, {name: journal.row_value(name) for name in journal.names()}) for journal in journals(archived)]
    cluster.run(feed.poll(5, 2))
    cluster.pass_time(1)
    assert not feed.is_lost
    for journal, rows in copies:
        journal.load(rows)
    cluster.run(feed.poll(5, 3))
    assert feed.is_lost


def test_a_scheduled_backup_notices_a_restore_that_begins_just_after_its_snapshots(archived, monkeypatch):
    clerk, read_tail = archived.cluster.clerk(), TailReader.end

    async def restore_first(*arguments):
        monkeypatch.setattr(TailReader, "end", read_tail)
        await put_marks(clerk, await clerk.configuration(), [""], 5)
        return await read_tail(*arguments)

    monkeypatch.setattr(TailReader, "end", restore_first)
    with pytest.raises(CommandRefused, match="restore"):
        archived.cluster.run(archived.back_up())
