"""``restore --at`` and ``dump --from`` read the state at any archived time."""

import json
import shutil
from pathlib import Path

import pytest

from tests.operations.admin.fake_s3 import FOLDER, FakeS3
from tests.support.archived_cluster import archived_cluster
from twisted_kv import Delete, Put
from twisted_kv.operations.archive.past_state import build_state
from twisted_kv.operations.archive.ranges import find_ranges
from twisted_kv.operations.archive.times import exact_text

pytestmark = pytest.mark.slow


def dumped(kv, *arguments, folder=None):
    done = kv("dump", "--from", folder or kv.folder, *arguments)
    assert done.status == 0, done.err
    return {line["key"]: line for line in map(json.loads, done.out.splitlines())}


def test_each_time_restores_its_own_state(kv):
    kv.do("put_many", {"kept": "é\0", "changed": "1", "deleted": b"\xff", "again": "1"})
    kv.back_up()
    states = {kv.mark(): kv.items()}
    for steps in ([Put("changed", b"2"), Delete("deleted"), Delete("again")], [Put("again", ""), Put("n\0ew", "\0a")]):
        kv.do("transact", then=steps)
        states[kv.mark()] = kv.items()
        kv.back_up() if len(states) == 2 else kv.flush()
    for time, state in states.items():
        assert kv("restore", "--check", "--replace", "--at", time, kv.folder).status == 1
        done = kv("restore", "--replace", "--yes", "--at", time, kv.folder)
        assert (done.status, kv.items()) == (0, state)
        assert f"--at means {exact_text(time)}" in done.err and f"using the state of {exact_text(time)}" in done.err
        assert kv("restore", "--check", "--replace", "--at", time, kv.folder).status == 0


def test_without_a_time_the_full_backup_is_used_and_the_changes_are_mentioned(kv):
    kv.do("put", "key", "saved")
    kv.back_up()
    kv.do("put", "key", "later")
    kv.flush()
    assert dumped(kv)["key"]["value"] == "saved" and dumped(kv, "--at", "latest")["key"]["value"] == "later"
    [backup] = Path(kv.folder).glob("backup-*")
    assert dumped(kv, folder=backup) == dumped(kv, folder=backup / "manifest.json") == dumped(kv)
    assert "--at latest" in kv("restore", "--overwrite", kv.folder).err and kv.items() == {"key": "saved"}


def test_an_app_is_restored_alone(kv):
    kv.back_up()
    kv.do("put_many", {"shop/a": "1", "blog/a": "1"})
    before = kv.mark()
    kv.do("put_many", {"shop/a": "2", "blog/a": "2", "queue/{shop}/value/1": "job"})
    kv.flush()
    done = kv("restore", "--replace", "--yes", "--app", "shop", "--at", before, kv.folder)
    assert (done.status, kv.items()) == (0, {"shop/a": "1", "blog/a": "2"})
    done = kv("restore", "--merge", "--app", "shpo", "--at", before, kv.folder)
    assert done.status == 1 and done.err.count("no key with the app 'shpo'") == 1


def test_timers_keep_running(kv):
    for key in ("saved", "appended", "permanent"):
        kv.do("put", key, "v", ttl=1000)
    began = kv.archived.now()
    kv.back_up()
    kv.cluster.pass_time(20)
    kv.do("append", "appended", "!")
    kv.do("touch", "permanent", None)
    kv.do("put", "new", "v", ttl=980)
    kv.do("put", "brief", "v", ttl=8)
    time = kv.mark()
    kv.cluster.pass_time(10)
    kv.flush()
    lines = dumped(kv, "--at", time)
    assert "ttl" not in lines["permanent"] and lines["brief"]["ttl"] == pytest.approx(6.5, abs=0.2)
    for key in ("saved", "appended", "new"):
        assert lines[key]["ttl_from"] + lines[key]["ttl"] == pytest.approx(began + 1000, abs=1.5)
    kv.do("delete_prefix", "n")
    done = kv("restore", "--merge", "--json", "--at", time, kv.folder)
    assert json.loads(done.out)["expired"] == 1 and "brief" not in kv.items()
    assert kv.do("entry", "new").ttl == pytest.approx(began + 1000 - kv.archived.now(), abs=2)


def test_jobs_keep_their_order(kv):
    def offer(*names):
        for name in names:
            kv.do("put", f"queue/{{q}}/waiting/{name}", "0")

    offer("z", "y", "x", "w")
    kv.back_up()
    offer("b", "y", "a", "b")
    kv.do("transact", then=[Delete("queue/{q}/waiting/z"), Put("queue/{q}/waiting/z", "1")])
    kv.flush()
    assert [key[-1] for key in dumped(kv, "--at", "latest")] == [*"yxwbaz"]


def test_the_stale_keys_of_a_former_cache_are_left_out(kv):
    kv.do("put_many", {"cache/a": "stale", "other": "1"})
    kv.back_up()
    admin = kv.cluster.controller_clerk()
    kv.cluster.run(admin.set_quota("pages", ["cache/"], memory=1 << 20, evict=True))
    kv.mark()
    kv.do("put", "cache/a", "new")
    kv.flush()
    kv.cluster.run(admin.remove_quota("pages"))
    kv.cluster.pass_time(25)
    done = kv("dump", "--from", kv.folder, "--at", "latest")
    assert "stale" not in done.out and "other" in done.out and "left out 1 key of caches" in done.err


def test_the_revision_covers_later_changes(kv, tmp_path):
    kv.do("put", "key", "1")
    kv.back_up()
    time = kv.mark()
    kv.flush()
    assert kv("restore", "--overwrite", kv.folder).status == 0
    kv.do("put", "key", "2")
    kv.cluster.pass_time(25)
    state = build_state(find_ranges(kv.archived.folder)[0], time, tmp_path / "state", lambda *_: None)
    assert state.archive.manifest.revision >= kv.do("entry", "key").revision > 1_000_000


def test_a_time_outside_the_ranges_names_them(kv):
    assert "no full backup was taken" in kv("restore", "--at", "now", kv.folder).err
    early = kv.mark()
    kv.back_up()
    in_gap = kv.interrupt_archive()
    kv.do("put", "key", "after the gap")
    kv.flush()
    done = kv("dump", "--from", kv.folder, "--at", "latest")
    assert "cannot be restored, because no full backup" in done.err and not done.out
    kv.back_up()
    kv.flush()
    for time in (early, in_gap, kv.archived.now() + 60):
        done = kv("restore", "--at", time, kv.folder)
        assert done.status == 1 and all(each.text in done.err for each in find_ranges(kv.archived.folder))
    assert dumped(kv, "--at", "latest")["key"]["value"] == "after the gap"


def test_the_latest_state_may_be_a_backup_after_the_end_of_the_archive(kv):
    kv.back_up()
    kv.flush()
    kv.archived.stop_archiver(kv.archiver)
    kv.archived.end_line(kv.archiver)
    kv.do("put", "key", "not archived")
    kv.back_up()
    assert "key" in dumped(kv, "--at", "latest")
    shutil.rmtree(Path(kv.folder, "changes"))
    assert "key" in dumped(kv, "--at", "latest")


def test_one_of_several_clusters_must_be_chosen(kv):
    kv.do("put", "own", "1")
    own = kv.back_up().cluster
    with archived_cluster(Path(kv.folder), seed=2, members=1) as other:
        other.start_archiver()
        other.cluster.run(other.back_up())
    done = kv("restore", "--at", "latest", kv.folder)
    assert done.status == 1 and own[:8] in done.err and "--cluster" in done.err
    assert [*dumped(kv, "--at", "latest", "--cluster", own)] == ["own"]


@pytest.mark.parametrize("damage", ["segment", "missing", "base"])
def test_damage_is_found_before_anything_is_written(kv, damage):
    kv.do("put", "saved", "1")
    kv.back_up()
    for number in range(3):
        kv.do("put", f"key{number}", "1")
        kv.flush()
    kv.do("delete_many", [*kv.items()])
    file = next(Path(kv.folder).glob("backup-*/shard-*")) if damage == "base" else kv.segments()[-2]
    content = file.read_bytes()
    file.unlink() if damage == "missing" else file.write_bytes(content[:20] + bytes([content[20] ^ 1]) + content[21:])
    for done in (kv("restore", "--at", "latest", kv.folder), kv("dump", "--at", "latest", "--from", kv.folder)):
        assert (done.status, done.out, kv.items()) == (1, "", {}) and "is damaged" in done.err


def test_a_state_is_read_from_s3(kv, monkeypatch):
    kv.back_up()
    for number in range(20):
        kv.do("put", f"key{number}", "1")
        kv.flush()
    files = [path for path in Path(kv.folder).rglob("*") if path.is_file()]
    FakeS3(monkeypatch).objects |= {f"kv/{path.relative_to(kv.folder)}": path.read_bytes() for path in files}
    assert dumped(kv, "--at", "latest", folder=FOLDER).keys() == kv.items().keys()
