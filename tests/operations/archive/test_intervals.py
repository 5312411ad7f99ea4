"""``twisted-kv changes`` shows an interval of the archive, and says what it lacks."""

import json
import shutil
from pathlib import Path

import pytest

from tests.operations.admin.fake_s3 import FakeS3
from twisted_kv.operations.admin.change_feed import KeyChange
from twisted_kv.operations.archive.intervals import ChangeFilter, Interval, in_order_of_time
from twisted_kv.operations.archive.segments import Line, SegmentName, encode_segment, find_lines, line_name
from twisted_kv.operations.archive.times import exact_text

START = 1_800_000_000.0


def change(stamp, time, key="key", user=""):
    return KeyChange(stamp, time, user, (), 0, stamp, key, "new", None)


def add_segment(line, after, last, seconds):
    name = SegmentName(after, last, START + after * seconds, START + last * seconds)
    changes = [change(stamp, START + (stamp - 0.5) * seconds) for stamp in range(after + 1, last + 1)]
    line.add(name, encode_segment(line.name, name, (), changes))


def lines_of(done):
    *changes, last = map(json.loads, done.out.splitlines())
    return changes, last["summary"]


def test_overlapping_segments_give_each_change_once(monkeypatch):
    line = Line(FakeS3(monkeypatch).folder, line_name("c0ffee01", START, 1))
    for after, last in [(0, 2), (1, 3), (4, 5), (2, 6), (8, 9)]:
        add_segment(line, after, last, 1)
    interval = Interval([line], START, START + 20)
    assert [each.stamp for changes in interval for each in changes] == [1, 2, 3, 4, 5, 6, 9]
    assert (interval.gaps, interval.end) == ([(START + 6, START + 8)], START + 9)
    assert Interval([line], START, START + 6).gaps == []
    assert Interval([line], START + 7, START + 9).gaps == [(START + 7, START + 8)]


@pytest.mark.slow
def test_a_minute_takes_as_many_requests_in_a_larger_archive(monkeypatch):
    def requests(hours):
        storage, asked = FakeS3(monkeypatch), []
        line = Line(storage.folder, line_name("c0ffee01", START, 1))
        for number in range(20 * hours):
            add_segment(line, number, number + 1, 180)
        storage.answer = lambda kind, key, execute: asked.append(kind) or execute()
        since = START + 1800 * hours + 60
        assert sum(map(len, Interval(find_lines(storage.folder), since, since + 60))) == 1
        return len(asked)

    assert requests(2) == requests(20)


def test_a_user_is_named_with_or_without_the_role():
    changes = [change(1, 1, user=user) for user in ("user:shop", "admin:shop", "user:shopper", "", None)]
    assert [*map(ChangeFilter(0, 2, users=("shop",)).matches, changes)] == [True, True, False, False, False]
    assert [*map(ChangeFilter(0, 2, users=("user:shop",)).matches, changes)] == [True, False, False, False, False]


def test_sorting_by_time_keeps_the_order_of_each_key():
    changes = [change(1, 5.0), change(2, 4.9), change(3, 4.0, "other")]
    assert [each.stamp for each in in_order_of_time(changes)] == [3, 1, 2]


@pytest.mark.slow
def test_changes_are_filtered_and_summed_up_without_a_full_backup(kv):
    kv.do("put", "shop/a", "before")
    since = kv.mark()
    kv.do("put", "shop/a", b"\xff", ttl=0.2)
    kv.do("put", "blog/a", "other")
    until = kv.mark()
    kv.do("put", "shop/a", "after")
    kv.flush()
    for option in (("--app", "shop"), ("--prefix", "s", "--prefix", "x")):
        done = kv("changes", kv.folder, "--since", since, "--until", until, "--json", *option)
        (put, expired), summary = lines_of(done)
        assert exact_text(since) < put.pop("time") < exact_text(until) and put.pop("transaction")
        assert put == {
            "user": "",
            "key": "shop/a",
            "old_value": "before",
            "value_base64": "/w==",
            "old_ttl": None,
            "ttl": 0.2,
        }
        assert (expired["user"], expired["old_value_base64"], expired["value"]) == (None, "/w==", None)
        assert (done.status, summary["changes"], summary["updated"], summary["expired"]) == (0, 2, 1, 1)
    assert lines_of(kv("changes", kv.folder, "--since", since, "--user", "nobody", "--json"))[0] == []
    done = kv("changes", kv.folder, "--since", since, "--summary")
    assert done.out.startswith("4 changes: 2 created, 1 updated, 0 deleted, 1 expired\n") and "'blog/'" in done.out
    assert "'before'" not in done.out and f"--since means {exact_text(since)}" in done.err


@pytest.mark.slow
def test_text_cannot_control_the_terminal(kv):
    since = kv.mark()
    kv.do("put", "\x1b]0;title\a\n/", "\x1b[2J\r\x9b\N{RIGHT-TO-LEFT OVERRIDE}é" + "x" * 100_000)
    kv.flush()
    out = kv("changes", kv.folder, "--since", since).out
    assert all(line.isprintable() and len(line) < 200 for line in out.split("\n"))
    assert out.count("\n") == 4 and "éxxx" in out


@pytest.mark.slow
def test_a_gap_is_reported_between_the_changes_around_it(kv):
    since = kv.mark()
    kv.do("put", "key", "before")
    in_gap = kv.interrupt_archive()
    kv.do("put", "key", "after")
    kv.flush()
    done = kv("changes", kv.folder, "--since", since, "--json")
    changes, summary = lines_of(done)
    [gap] = summary["gaps"]
    assert [each["value"] for each in changes] == ["before", "after"]
    assert gap["since"] < exact_text(in_gap) < gap["until"]
    assert done.status == 1 and f"lacks the changes from {gap['since']} to {gap['until']}" in done.err
    done = kv("changes", kv.folder, "--since", kv.archived.now() + 60)
    assert done.status == 0 and "the archive ends at" in done.err
    assert kv("changes", kv.folder, "--since", "now", "--until", "1m ago").status == 2
    shutil.rmtree(Path(kv.folder, "changes"))
    assert "has no archived changes" in kv("changes", kv.folder, "--since", since).err


def test_listing_a_folder_skips_the_segments(monkeypatch):
    storage, asked = FakeS3(monkeypatch), []
    storage.objects |= {f"kv/changes/{number}": b"" for number in range(100)} | {"kv/changes0": b"", "kv/z/z": b""}
    storage.answer = lambda kind, key, execute: asked.append(kind) or execute()
    assert storage.folder.listing() == {"changes": None, "changes0": 0, "z": None} and len(asked) == 2
