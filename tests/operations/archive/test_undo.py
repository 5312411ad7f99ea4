"""``twisted-kv undo`` reverts the selected changes, and never a later one."""

import json
import re
from contextlib import closing
from math import inf
from pathlib import Path
from random import Random

import pytest

from tests.listeners.redis.simulated_redis import SMALL_TREES, RunningRedis
from tests.support.archived_cluster import archived_cluster
from twisted_kv import Increment, Publish, Put
from twisted_kv.common.entry import Entry
from twisted_kv.errors import Unavailable
from twisted_kv.listeners.redis.settings import RedisSettings
from twisted_kv.operations.admin.change_feed import KeyChange
from twisted_kv.operations.archive import undo as undo_module
from twisted_kv.operations.archive.intervals import ChangeFilter
from twisted_kv.operations.archive.times import exact_text
from twisted_kv.operations.archive.undo_plan import UndoOutcome, UndoPlan
from twisted_kv.state_machine.configuration import shard_of

pytestmark = pytest.mark.slow


def undo(kv, since, until, *options):
    """Return the reason for each key that was left, and the summary."""
    done = kv("undo", kv.folder, "--since", since, "--until", until, "--json", "--yes", *options)
    assert done.out, done.err
    *left, last = map(json.loads, done.out.splitlines())
    assert done.status == bool(left)
    return {each["key"]: each["reason"] for each in left}, last["summary"]


def test_changes_are_reverted_unless_the_key_has_changed_since(kv):
    before = {"twice": "1", "deleted": b"\xff", "later": "1", "rewritten": "1", "flickering": "1"}
    kv.do("put_many", before)
    since = kv.mark()
    for key in ("twice", "twice", "created", "later", "rewritten"):
        kv.do("append", key, "!")
    kv.do("delete", "deleted")
    kv.do("delete", "flickering")
    until = kv.mark()
    kv.do("put", "later", "good")
    kv.do("put", "rewritten", "1!")
    kv.do("put", "flickering", "good")
    kv.do("delete", "flickering")
    for reverted, same in ((3, 0), (0, 3)):
        left, summary = undo(kv, since, until)
        assert left == dict.fromkeys(["later", "rewritten", "flickering"], "changed")
        assert (summary["changes"], summary["reverted"], summary["same"]) == (7, reverted, same)
        assert kv.items() == {"twice": "1", "deleted": b"\xff", "later": "good", "rewritten": "1!"}


def test_a_key_that_has_changed_after_its_revert_is_not_listed(kv):
    kv.do("put", "key", "good")
    since = kv.mark()
    kv.do("put", "key", "bad")
    until = kv.mark()
    undo(kv, since, until)
    kv.do("append", "key", "!")
    kv.flush()
    assert (undo(kv, since, until)[0], kv.items()) == ({}, {"key": "good!"})


def test_the_keys_of_a_bulk_write_are_independent(kv):
    keys = [f"key{number}" for number in range(50)]
    kv.do("put_many", dict.fromkeys(keys, "good"))
    since = kv.mark()
    kv.do("put_many", dict.fromkeys(keys[:25], "bad"))
    kv.do("delete_many", keys[25:])
    until = kv.mark()
    kv.do("put_many", {"key0": "new", "key49": "new"})
    assert undo(kv, since, until)[0] == {"key0": "changed", "key49": "changed"}


def test_only_the_selected_users_changes_are_reverted(kv):
    script = kv.clerk_of("script")
    since = kv.mark()
    for key, writers in {"a": "ss", "b": "so", "c": "os", "d": "sos", "e": "o"}.items():
        for number, writer in enumerate(writers):
            kv.cluster.run((script if writer == "s" else kv.clerk).put(key, f"{writer}{number}"))
    assert undo(kv, since, "latest", "--user", "script")[0] == {"b": "changed", "d": "partly"}
    assert kv.items() == {"b": "o1", "c": "o0", "d": "o1", "e": "o0"}


def test_a_transaction_is_reverted_whole_or_not_at_all(kv):
    kv.do("put_many", dict.fromkeys("abcdefg", "0"))
    since = kv.mark()
    for source, destination in ("ab", "bc", "de", "ef"):
        kv.do("transact", then=[Increment(source, -1), Increment(destination, 1)])
    until = kv.mark()
    kv.do("transact", then=[Increment("f", -1), Increment("g", 1)])  # f is as it was, but not reverted
    left, _ = undo(kv, since, until, "--prefix", "b", "--prefix", "e")
    assert left == {"d": "tied"} and [*kv.items().values()] == ["0", "0", "0", "-1", "0", "0", "1"]
    assert undo(kv, since, until, "--partial")[0] == {} and kv.do("get", "d") == "0"


def test_timers_return_and_expiries_are_not_reverted(kv):
    kv.do("put", "expiring", "1", ttl=1000)
    end = kv.archived.now() + 1000
    kv.do("put", "overdue", "1", ttl=5)
    kv.do("put", "expired", "1", ttl=4)
    kv.do("put", "permanent", "1")
    since = kv.mark()
    kv.do("touch", "expiring", None)
    kv.do("put", "overdue", "bad")
    kv.do("touch", "permanent", 1)
    kv.cluster.pass_time(5)
    assert undo(kv, since, kv.mark())[0] == {}
    assert kv.items() == {"expiring": "1", "permanent": "1"} and kv.do("entry", "permanent").ttl is None
    assert kv.do("entry", "expiring").ttl == pytest.approx(end - kv.archived.now(), abs=5)


@pytest.mark.parametrize("options", [(), ("--partial",)])
def test_a_job_is_reverted_as_a_whole_and_is_not_taken_from_its_worker(kv, options):
    run, cleared, added, busy = kv.cluster.run, *map(kv.clerk.queue, ("cleared", "added", "busy"))
    run(cleared.put("good", id="1"))
    run(busy.put("running"))
    before = kv.items("queue/{cleared}")
    since = kv.mark()
    run(cleared.clear())
    run(added.put("taken", id="2"))
    run(added.put("bad", id="3"))
    running = run(busy.next())
    until = kv.mark()
    taken = run(added.next())
    undo(kv, since, until, *options)
    assert kv.items("queue/{cleared}") == before
    assert run(added.count()) == 1 and [*kv.items("queue/{added}/id/")] == ["queue/{added}/id/2"]
    assert not kv.items("queue/{busy}/waiting/")
    run(running.finish())
    run(taken.finish())


@pytest.mark.parametrize("mistake", ["DEL hash", "SET hash text", "HDEL hash " + " ".join(map(str, range(40)))])
def test_a_redis_collection_returns_with_its_pages(kv, mistake):
    with closing(RunningRedis(kv.cluster, settings=RedisSettings(tree=SMALL_TREES))) as server:
        client = server.connect()
        client.ask(["HSET", "hash", *[f"{number}" for number in range(60) for _ in "kv"]])
        before, content = kv.items("redis:"), client.ask("HGETALL hash")
        since = kv.mark()
        client.ask(mistake)
        assert len(before) > 10 and undo(kv, since, kv.mark(), "--partial")[0] == {}
        kv.cluster.pass_time(15)
        assert kv.items("redis:") == before and client.ask("HGETALL hash") == content


@pytest.mark.parametrize("is_deleted", [False, True])
def test_the_plan_is_shown_and_changes_during_the_prompt_are_kept(kv, monkeypatch, is_deleted):
    kv.do("put_many", {"a": "good", "b": "good"})
    since = kv.mark()
    kv.do("put", "a", "bad")
    kv.do("delete", "b") if is_deleted else kv.do("put", "b", "bad")
    monkeypatch.setattr("builtins.input", lambda: "no")
    done = kv("undo", kv.folder, "--since", since)
    assert done.status == 1 and "'a'  'bad' -> 'good'" in done.err and kv.items()["a"] == "bad"
    apply = undo_module.Undo.apply

    async def apply_late(*arguments):
        await kv.clerk.put("b", "newer")
        if is_deleted:
            await kv.clerk.delete("b")
        await apply(*arguments)

    monkeypatch.setattr(undo_module.Undo, "apply", apply_late)
    monkeypatch.setattr("builtins.input", lambda: "undo")
    assert "left 'b': changed since" in kv("undo", kv.folder, "--since", since).out
    assert kv.items() == {"a": "good"} | ({} if is_deleted else {"b": "newer"})


def test_a_stalled_archive_is_mentioned(kv):
    since = kv.mark()
    kv.do("put", "archived", "bad")
    kv.flush()
    kv.archived.storage_error = OSError("the storage is down")
    kv.do("put", "later", "bad")
    assert "are not archived yet" in kv("undo", kv.folder, "--since", since, "--yes").err
    assert kv.items() == {"later": "bad"}


def test_an_interrupted_undo_continues(kv, monkeypatch):
    keys = [f"key{number}" for number in range(20)]
    since = kv.mark()
    kv.do("put_many", dict.fromkeys(keys, "bad"))
    until, transact = kv.mark(), kv.clerk.transact

    async def failing(when, *arguments, **options):
        if when[0].key in keys[:8]:
            raise Unavailable("no answer")
        return await transact(when, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(kv.clerk, "transact", failing)
        done = kv("undo", kv.folder, "--since", since, "--yes")
    assert done.status == 4 and "run the command again with --since 2027-" in done.err
    left, summary = undo(kv, since, until)
    assert (left, summary["reverted"], summary["same"], kv.items()) == ({}, 8, 12, {})


def test_an_interval_that_is_not_archived_is_refused(kv, tmp_path):
    since = kv.mark()
    kv.do("put", "key", "bad")
    kv.interrupt_archive()
    assert "choose an interval without a gap" in kv("undo", kv.folder, "--since", since, "--yes").err
    kv.archived.storage_error = OSError("the storage is down")
    done = kv("undo", kv.folder, "--since", kv.mark(), "--until", kv.mark(), "--yes")
    assert done.status == 1 and "is not archived yet" in done.err
    with archived_cluster(Path(tmp_path, "other"), seed=2, members=1) as other:
        other.start_archiver()
    assert "another cluster" in kv("undo", other.folder.location, "--since", since, "--yes").err
    assert kv.items() == {"key": "bad"}


def planned(transactions, selected, **options):
    """Return a plan for some of these transactions, each a list of keys, and the store's last values."""
    plan, entries = UndoPlan(ChangeFilter(0, inf, users=("bad",)), **options), {}
    for number, keys in enumerate(transactions, 1):
        user, old = "user:bad" if number in selected else "", {key: each.value for key, each in entries.items()}
        plan.add([KeyChange(number, 1.0, user, (), 0, number, key, str(number), old.get(key)) for key in keys])
        entries |= {key: Entry(key, str(number), number, 1, 1) for key in keys}
    for keys in plan.unsettled():
        plan.compare(keys, entries, 2.0)
    plan.decide()
    return plan, {key: each.value for key, each in entries.items()}


def test_a_plan_leads_to_the_state_without_the_reverted_transactions():
    random = Random(1)
    for _ in range(300):
        transactions = [random.sample("abcdefgh", random.randint(1, 3)) for _ in range(8)]
        selected = {number for number in range(1, 9) if random.random() < 0.8}
        expected = {}
        for number, keys in reversed([*enumerate(transactions, 1)]):
            if number not in selected or not expected.keys().isdisjoint(keys):
                expected = dict.fromkeys(keys, str(number)) | expected
        plan, values = planned(transactions, selected)
        with closing(plan):
            parts = [{each.key: each.value for each in part} for part in plan.parts()]
        for number in {*range(1, 9)} - {*map(int, expected.values())}:
            keys = transactions[number - 1]
            is_reverted = int(expected.get(keys[0], 0)) < number
            assert not is_reverted or any(part.keys() >= {*keys} for part in parts)
        values |= {key: value for part in parts for key, value in part.items()}
        assert {key: value for key, value in values.items() if value is not None} == expected


def test_a_part_that_needs_several_transactions_is_left():
    for is_partial, outcome in ((False, UndoOutcome.TOO_LARGE), (True, UndoOutcome.PENDING)):
        plan, _ = planned(["ab", "bc", "d"], {1, 2, 3}, is_partial=is_partial, part_keys_max=2)
        with closing(plan):
            assert dict(plan.keys_with(*UndoOutcome)) == dict.fromkeys("abc", outcome) | {"d": UndoOutcome.PENDING}


@pytest.mark.parametrize("event", ["restart", "failover", "move"])
def test_a_change_whose_time_is_lost_is_never_missed_or_reverted_silently(kv, event):
    cluster, shard = kv.cluster, shard_of("key", 8)
    gid = kv.do("configuration").shards[shard]
    kv.do("put", "key", "good")
    for _ in range(2):
        kv.flush()
    kv.archived.stop_archiver(kv.archiver)
    since = kv.mark()
    kv.do("put", "key", "bad")
    until = kv.mark()
    if event == "move":
        cluster.run(cluster.controller_clerk().move(shard, 201 - gid))
    else:
        for name in (killed := cluster.groups[gid] if event == "restart" else [cluster.leader(gid)]):
            cluster.kill(name)
        cluster.pass_time(5)
        for name in killed:
            cluster.restart(name)
    cluster.pass_time(5)
    kv.do("put", next(key for key in map(str, range(99)) if shard_of(key, 8) == shard), "exact")
    later = kv.mark()
    kv.archiver = kv.archived.start_archiver()
    kv.flush()

    def run(command, *options):
        return kv(command, kv.folder, "--prefix", "key", "--json", "--since", *options)

    # A follower has applied the change on time, but its time is only an upper bound.
    for interval in [(since, "--until", until), *[(until,)] * (event != "failover")]:
        for done in (run("changes", *interval), run("undo", *interval, "--yes")):
            assert done.status == 1 and "are uncertain" in done.err
    assert kv.do("get", "key") == "bad"
    first, last = re.search(r"between (\S+) and (\S+)", done.err).groups()
    assert first <= exact_text(since) and last <= exact_text(later + 1)
    assert kv("changes", kv.folder, "--since", until, "--prefix", "other").status == 0
    assert [*map(json.loads, run("changes", first, "--until", last).out.splitlines())][-2]["earliest"] >= first[:-1]
    assert kv("changes", kv.folder, "--since", first).out.count("or as early as") == 1
    assert run("undo", first, "--until", last, "--yes").status == 0 and kv.do("get", "key") == "good"


def test_a_transaction_is_reverted_without_its_event_and_a_deleted_topic_comes_back(kv):
    kv.do("put", "key", "good")
    since = kv.mark()
    kv.do("transact", (), [Put("key", "bad"), Publish("t", "first")])
    until = kv.mark()
    kv.do("transact", (), [Publish("t", "second")])
    published = kv.items("topic/")
    assert undo(kv, since, until)[0] == {} and kv.items() == {"key": "good", **published}
    since = kv.mark()
    kv.do("delete_prefix", "topic/")
    assert undo(kv, since, kv.mark())[0] == {} and kv.items("topic/") == published
    assert kv.do("transact", (), [Publish("t", "third")]).results == (3,)
