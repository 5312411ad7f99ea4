"""One command undoes a mistake, and no regular backup is taken of a restore that is unfinished."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from twisted.internet.defer import ensureDeferred

from tests.operations.admin.test_complete_backups import small_cluster
from tests.operations.admin.test_restore import no_preparation, take_backup
from tests.support.inspected_cluster import InspectedCluster
from tests.support.real_processes import RealServers, run_kv
from twisted_kv.blocking import Clerk
from twisted_kv.cli.all_commands import cli
from twisted_kv.errors import CommandRefused, EventsMissed, Unavailable
from twisted_kv.operations.admin.key_pages import write_page
from twisted_kv.operations.admin.restore import restore
from twisted_kv.operations.admin.restore_comparison import KeySelection, check_restore
from twisted_kv.operations.admin.restore_marks import MARK_PREFIX, delete_marks, find_marks, put_marks
from twisted_kv.state_machine.key_shards import shard_of

SHOP = ["shop/", "queue/{orders}/", "queue/{mail}/", "shop/a"]


class Mistake:
    """A store with a backup, after which an application has changed its keys and queues in every way."""

    def __init__(self, cluster, path):
        self.cluster, self.clerk = cluster, cluster.clerk()
        self.orders = self.clerk.queue("orders", attempts_max=1, ttl=3600)
        cluster.run(self._fill())
        self.before = self.contents()
        self.archive = take_backup(cluster, path)
        cluster.run(self._spoil())

    async def _fill(self):
        await self.clerk.put_many({f"shop/{name}": "right" for name in "abcdef"} | {"web": "old"})
        await self.clerk.put_many({"shop/long": "", "shop/brief": "", "shop/kept": ""}, ttl=5000)
        for id in "123456":
            await self.orders.put(id, id=id)
        await (await self.orders.next()).give_back()
        await self.orders.put("delayed", delay=4000)

    async def _spoil(self):
        clerk, orders = self.clerk, self.orders
        await clerk.put_many({"shop/a": "wrong", "shop/added": "", "web": "new", "shop/long": ""})
        await clerk.delete("shop/b")
        await clerk.touch("shop/c", 900)
        await clerk.touch("shop/brief", 900)
        self.lease = await clerk.lease(ttl=3600)
        for key, value in {"shop/d": "right", "shop/online": ""}.items():
            await clerk.put(key, value, lease=self.lease)
        await (await orders.next()).finish()
        await orders.next()
        await orders.retry("1")
        await orders.put("later", id="later")
        await clerk.queue("mail").put("added", id="added")

    def contents(self):
        """Return each key of the application with its value and its time to live, in thousands of seconds."""

        async def read():
            keys = [key async for key in self.clerk.keys("") if key.startswith(tuple(SHOP)) and key != "shop/online"]
            entries = {key: await self.clerk.entry(key) for key in keys}
            return {key: (each.value, each.ttl and round(each.ttl, -3), each.lease) for key, each in entries.items()}

        return self.cluster.run(read())

    def restore(self, mode, **options):
        configuration = self.cluster.run(self.clerk.configuration())
        arguments = self.clerk, configuration, self.archive, mode, 5, print, no_preparation
        return ensureDeferred(restore(*arguments, selection=KeySelection(SHOP), **options))

    def check(self, finds_added=False):
        arguments = self.clerk, self.archive, KeySelection(SHOP), lambda: 0, 5, print, finds_added
        return self.cluster.run(check_restore(*arguments))

    def assert_is_undone(self):
        assert self.contents() == self.before and not self.check(finds_added=True).examples
        assert self.cluster.run(self.clerk.get_many(["web", "shop/online"])) == {"web": "new", "shop/online": ""}
        assert [self.cluster.run(self.orders.next()).value for _ in range(5)] == [*"23456"]


@pytest.fixture
def mistake(tmp_path: Path):
    with small_cluster() as cluster:
        yield Mistake(cluster, tmp_path / "b")


def test_keys_and_queues_become_equal_to_the_backup(mistake: Mistake) -> None:
    plans, added = [], mistake.contents().keys() - mistake.before.keys()
    assert mistake.check(finds_added=True).added == len(added)
    done = mistake.cluster.run(mistake.restore("replace", confirm=lambda plan: plans.append(plan.deleted)))
    assert plans == [len(added)] and (done.of_queues, done.others) == (len(added) - 1, 0)
    assert done.written + done.same == done.keys == len(mistake.before)
    mistake.assert_is_undone()


def test_nothing_is_changed_without_a_confirmation(mistake: Mistake) -> None:
    def refuse(_):
        raise CommandRefused("no")

    spoilt = mistake.contents()
    with pytest.raises(CommandRefused):
        mistake.cluster.run(mistake.restore("replace", confirm=refuse))
    assert mistake.contents() == spoilt


def test_it_can_be_repeated_after_an_interruption_at_any_moment(mistake: Mistake) -> None:
    states, ended = [], []
    while not ended:
        writes = []
        restoring = mistake.restore("replace", confirm=writes.append).addCallbacks(ended.append, lambda _: None)
        while not writes:
            mistake.cluster.pass_time(0.001)
        mistake.cluster.pass_time(0.001 * len(states))
        restoring.cancel()
        mistake.cluster.pass_time(1)
        states.append(frozenset(mistake.contents().items()))
    assert len({*states}) > 3
    mistake.assert_is_undone()


def test_overwrite_restores_times_to_live_and_the_check_compares_them(mistake: Mistake) -> None:
    def wrong():
        found = check_restore(mistake.clerk, mistake.archive, KeySelection(["shop/"]), lambda: 0, 5, print)
        return mistake.cluster.run(found)

    assert (wrong().different, wrong().missing) == (len(["a", "c", "d", "long", "brief"]), 1)
    assert mistake.cluster.run(mistake.restore("overwrite")).of_queues
    assert not wrong().examples
    assert {item for item in mistake.before.items() if "shop/" in item[0]} < mistake.contents().items()


@pytest.mark.parametrize("mode", ["overwrite", "replace"])
def test_only_the_readers_of_a_topic_that_was_rolled_back_get_an_error(tmp_path: Path, mode: str) -> None:
    with small_cluster() as cluster:
        clerk, run = cluster.clerk(), cluster.run
        changed, same = clerk.topic("changed", keep=600), clerk.topic("same")
        for topic in (changed, same):
            run(topic.publish("a"))
        archive = take_backup(cluster, tmp_path / "b")
        run(changed.publish("lost"))
        ahead, current = run(changed.position()), run(same.position())
        run(restore(clerk, run(clerk.configuration()), archive, mode, 5, print, no_preparation))
        assert run(clerk.topic("changed", keep=1).publish("missed")) == 2
        cluster.pass_time(3)
        with pytest.raises(EventsMissed, match="restored"):
            run(changed.follow(ahead).next(wait=0))
        assert run(same.follow(current).next(wait=0)) is None


@pytest.mark.parametrize("mode", ["merge", "overwrite", "replace"])
def test_an_event_that_is_published_during_a_restore_replaces_no_older_one(tmp_path, monkeypatch, mode) -> None:
    with small_cluster() as cluster:
        clerk, run = cluster.clerk(), cluster.run
        topic = clerk.topic("orders")
        run(topic.publish("first"))
        archive = take_backup(cluster, tmp_path / "b")
        run(topic.delete() if mode == "merge" else topic.publish("lost"))
        meanwhile = []

        async def publish_and_write(*arguments):
            meanwhile.append(await topic.publish("meanwhile"))
            return await write_page(*arguments)

        monkeypatch.setattr("twisted_kv.operations.admin.restore.write_page", publish_and_write)
        done = run(restore(clerk, run(clerk.configuration()), archive, mode, 5, print, no_preparation))
        assert (meanwhile, done.written) == ([2], 2)
        assert (run(topic.follow().next(wait=0)).value, run(topic.publish("next"))) == ("first", 3)


def test_a_reader_can_resume_after_an_event_that_replaced_one_left_by_a_restore(tmp_path) -> None:
    with small_cluster() as cluster:
        clerk, run = cluster.clerk(), cluster.run
        topic = clerk.topic("orders")
        run(topic.publish("first"))
        archive = take_backup(cluster, tmp_path / "b")
        run(topic.publish("lost"))
        run(restore(clerk, run(clerk.configuration()), archive, "overwrite", 5, print, no_preparation))
        reader = topic.follow(run(topic.position()))
        waiting = reader.next()
        cluster.pass_time(1)  # so that the event comes from a watch
        run(topic.publish("second"))
        event = run(waiting)
        reader.close()
        assert event.value == "second" and run(topic.follow(event.position).next(wait=0)) is None


def test_the_check_compares_the_order_of_jobs(mistake: Mistake) -> None:
    mistake.cluster.run(mistake.restore("replace"))
    key = min(key for key in mistake.before if "/waiting/" in key)
    mistake.cluster.run(mistake.clerk.delete(key))
    mistake.cluster.run(mistake.clerk.put(key, "0"))
    assert mistake.check().different == 1


def test_no_backup_is_taken_until_each_restore_has_ended(tmp_path: Path) -> None:
    with small_cluster() as cluster:
        clerk = cluster.clerk()
        configuration = cluster.run(clerk.configuration())
        for prefixes in (["shop/a"], ["web/"]):
            cluster.run(put_marks(clerk, configuration, prefixes, 5))
        marks = cluster.run(marks_in(clerk))
        assert sorted(configuration.shards[shard_of(key, 4)] for key in marks) == [100, 100, 101, 101]
        [other] = cluster.run(delete_marks(clerk, cluster.run(find_marks(clerk, 5)), ["shop/"], 5))
        with pytest.raises(CommandRefused, match="while a restore of 'web/' is unfinished") as refusal:
            take_backup(cluster, tmp_path / "b", is_scheduled=True)
        assert str(refusal.value) == other and not (tmp_path / "b").exists()
        cluster.run(clerk.delete_prefix(other.split()[-1]))
        assert take_backup(cluster, tmp_path / "b", is_scheduled=True).manifest.keys == 0


def test_the_search_for_marks_may_take_longer_than_the_timeout(monkeypatch) -> None:
    """The delay stands for the sorting of millions of keys, during which a leader answers other requests."""
    with small_cluster() as cluster:
        clerk = cluster.clerk()
        cluster.run(put_marks(clerk, cluster.run(clerk.configuration()), [""], 5))
        call = clerk.router.network.call

        def delay_scans(endpoint, verb, *arguments):
            return cluster.sleep(7 if verb == "kv_scan" else 0).addCallback(lambda _: call(endpoint, verb, *arguments))

        monkeypatch.setattr(clerk.router.network, "call", delay_scans)
        finding = cluster.start(find_marks(clerk, 5))
        cluster.pass_time(6)
        monkeypatch.undo()
        assert not finding.called
        assert cluster.run(delete_marks(clerk, cluster.run(finding), [""], 5)) == cluster.run(marks_in(clerk)) == []


@pytest.mark.pure
def test_the_end_of_a_restore_sorts_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    with small_cluster() as cluster:
        clerk = cluster.clerk()
        cluster.run(put_marks(clerk, cluster.run(clerk.configuration()), [""], 5))
        marks = cluster.run(find_marks(clerk, 5))
        monkeypatch.delattr("twisted_kv.state_machine.keys.key_order.KeyOrder.sort")
        assert cluster.run(delete_marks(clerk, marks, [""], 5)) == []
        assert marks and not cluster.run(clerk.get_many(marks))


def test_a_backup_by_hand_is_taken_during_a_restore_and_says_so(mistake: Mistake, tmp_path: Path) -> None:
    cluster, clerk = mistake.cluster, mistake.clerk
    cluster.run(put_marks(clerk, cluster.run(clerk.configuration()), ["shop/"], 5))
    saved = take_backup(cluster, tmp_path / "by-hand")
    for archive in (mistake.archive, saved):
        ended = CliRunner().invoke(cli, ["verify-backup", str(archive.directory)])
        assert ended.exit_code == 0 and ("taken during a restore" in ended.output) == (archive is saved)
    keys = [key for _, page in KeySelection().read_pages(saved, lambda: 0) for key in page.values]
    assert "web" in keys and not any(key.startswith(MARK_PREFIX) for key in keys)


async def marks_in(clerk):
    return [key async for key in clerk.keys(MARK_PREFIX)]


@pytest.mark.long
@pytest.mark.process
def test_the_command(tmp_path: Path, real_servers: RealServers) -> None:
    endpoint, saved = real_servers.start_node("--shards", 4), tmp_path / "b"

    def kv(*words, **options):
        return run_kv("-c", endpoint, "--timeout", 60, *words, **options)

    undo = "restore", "--replace", "--prefix", "shop/", "--prefix", "cart/", "--queue", "orders", saved
    with Clerk(endpoint, timeout=60) as clerk:
        clerk.put_many({"shop/1": "right", "cart/1": "right"})
        begun = json.loads(kv("--json", "backup", saved, status=0).output)["begun"]
        clerk.put_many({"shop/1": "wrong", "cart/2": "", "web": ""})
        clerk.queue("orders").put("added", id="1")
        errors = kv(*undo, input="", status=1).errors
        assert "this deletes 4 keys (3 of queues), replaces 1" in errors and "nothing was changed" in errors
        assert "4 keys in the cluster are not in the backup" in kv(*undo, "--check", status=1).output
        assert "or queue clear" in kv("restore", "--merge", saved, status=0).output
        assert f"restored from the backup of {begun}, which has 2 keys" in kv(*undo, input="replace\n", status=0).output
        assert dict(clerk.items()) == {"shop/1": "right", "cart/1": "right", "web": ""}
        assert json.loads(kv(*undo, "--yes", "--json", status=0).output)["deleted"] == 0
        kv(*undo, "--check", status=0)
        assert "no key with the prefix 'shpo/'" in kv(*undo, "--prefix", "shpo/", "--yes", status=1).errors
        kv(*undo, "--prefix", "", "--yes", status=2)
        clerk.put(f"{MARK_PREFIX}00000000/0", "")
        assert "taken during a restore" in kv("backup", tmp_path / "by-hand", status=0).errors
        assert "no regular backup" in kv("backup", tmp_path / "backup-20260101T000000Z-c0ffee01", status=1).errors


@pytest.mark.long
@pytest.mark.process
def test_a_queue_is_restored_with_its_partitions(tmp_path: Path, real_servers: RealServers) -> None:
    endpoint, saved = real_servers.start_node("--shards", 4), tmp_path / "b"
    with Clerk(endpoint, timeout=60) as clerk:
        for id in "abcdefgh":
            clerk.queue("orders", partitions=4).put("saved", id=id)
        run_kv("-c", endpoint, "--timeout", 60, "backup", saved, status=0)
        clerk.queue("orders").clear()
        for id in "ijklmnop":
            clerk.queue("orders", partitions=16).put("later", id=id)
        clerk.queue("orders/eu").put("other queue")
        for mode, ids in (("--overwrite", "abcdefghijklmnop"), ("--replace", "abcdefgh")):
            run_kv("-c", endpoint, "--timeout", 60, "restore", mode, "--yes", "--queue", "orders", saved, status=0)
            with Clerk(endpoint, timeout=60) as fresh:
                assert sorted(job.id for job in fresh.queue("orders").jobs()) == [*ids]
        for id in "abcdefghq":  # this Clerk still assumes 16 partitions
            clerk.queue("orders").put("again", id=id)
        assert (clerk.queue("orders").count(), clerk.queue("orders/eu").count()) == (9, 1)


def test_the_search_for_marks_ends_when_a_group_is_unresponsive():
    with InspectedCluster(groups=2, members=1, controllers=1, shards=2) as cluster:
        cluster.pause(cluster.leader(101))
        with pytest.raises(Unavailable, match="has not responded for 2 s"):
            cluster.run(find_marks(cluster.clerk(), 2), timeout=2.1)
