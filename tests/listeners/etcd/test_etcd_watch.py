"""Watches: one message in each chunk, from any revision that a client has seen."""

import json
from itertools import pairwise
from typing import Any

import pytest

from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer, b64
from tests.support.settings import knobs_with
from twisted_kv.common.constants import WATCH_POLL_SECONDS
from twisted_kv.replica.handlers.history_limits import HistoryLimits
from twisted_kv.state_machine.commands import KeepHistory

ALL = {"key": "AA==", "range_end": "AA=="}


def messages(connection: Connection) -> list[Any]:
    """Return the messages that have arrived: each is one chunk, with a newline at its end."""
    chunks = connection.chunks()
    if chunks[-1:] == [b""]:
        chunks.pop()  # the end of the answer
    assert all(chunk.endswith(b"\n") and chunk.count(b"\n") == 1 for chunk in chunks)
    return [json.loads(chunk)["result"] for chunk in chunks]


def test_changes_as_etcd_sends_them(server: EtcdTestServer) -> None:
    server.ask("/v3/lease/grant", TTL=15, ID=7)
    watch = server.watch(**ALL, prev_kv=True)
    [created] = messages(watch)
    assert created["created"] is True and created["header"]["revision"] == "1"
    server.put("a", "1", lease=7)
    server.put("a", "2", lease=7)
    first, second = messages(watch)
    assert first["events"] == [
        {
            "kv": {
                "key": "YQ==",
                "create_revision": "2",
                "mod_revision": "2",
                "version": "1",
                "value": "MQ==",
                "lease": "7",
            }
        }
    ]
    assert second["events"][0]["prev_kv"] == first["events"][0]["kv"]
    server.ask("/v3/lease/revoke", ID=7)
    [ended] = messages(watch)
    assert ended["header"]["revision"] == "4"
    [event] = ended["events"]
    assert (event["type"], event["kv"]) == ("DELETE", {"key": "YQ==", "mod_revision": "4"})
    watch.close()


def test_a_watch_from_the_revision_that_was_read(server: EtcdTestServer) -> None:
    """Patroni reads all keys, then watches from the revision in the header on, and drops what it has."""
    server.put("a")
    revision = server.post("/v3/kv/range", ALL)[1]["header"]["revision"]
    server.put("b")
    server.put("c")
    watch = server.watch(**ALL, start_revision=revision)
    created, replayed = messages(watch)
    assert created["header"]["revision"] == replayed["header"]["revision"] == "4"
    assert [event["kv"]["key"] for event in replayed["events"]] == [b64("a"), b64("b"), b64("c")]
    watch.close()


def test_a_range_without_a_first_key_begins_with_the_smallest(server: EtcdTestServer) -> None:
    """Clients watch the empty prefix in this way; etcd refuses such a range only in other calls."""
    for range_end, count in (("AA==", 2), (b64("b"), 1), ("", 0)):
        watch = server.watch(range_end=range_end)
        server.put("a")
        server.put("b")
        assert [len(each["events"]) for each in messages(watch)[1:]] == [1] * count
        watch.close()


def test_a_new_space_can_be_watched_from_its_first_revision(server: EtcdTestServer) -> None:
    watch = server.watch(**ALL, start_revision="1")
    server.put("a")
    changed = messages(watch)[1]
    assert changed["events"][0]["kv"]["mod_revision"] == "2"
    watch.close()


def test_a_watch_from_a_forgotten_revision_is_cancelled(server: EtcdTestServer) -> None:
    server.put("a")
    server.put("b")
    for is_kept in (False, True):
        server.group.change(KeepHistory(tuple(range(4)), is_kept))
    watch = server.watch(**ALL, start_revision="2")
    assert watch.transport.value().endswith(b"0\r\n\r\n"), "the stream ends: no other watch can follow"
    created, cancelled = messages(watch)
    assert created["created"] and cancelled["canceled"] and int(cancelled["compact_revision"]) > 3
    again = server.watch(**ALL, start_revision=cancelled["compact_revision"])
    server.put("c")
    assert [event["kv"]["key"] for event in messages(again)[1]["events"]] == [b64("c")]
    watch.close()
    again.close()


def test_several_watches_are_independent(server: EtcdTestServer) -> None:
    one, jobs = server.watch(key="YQ=="), server.watch(key=b64("job/"), range_end=b64("job0"), watch_id=5)
    deletions = server.watch(**ALL, filters=["NOPUT"])
    for watch in (one, jobs, deletions):
        assert messages(watch)[0]["created"]
    server.put("a")
    server.put("job/1")
    server.put("aa")
    server.ask("/v3/kv/deleterange", key="YQ==")
    assert [len(message["events"]) for message in messages(one)] == [1, 1]
    [job] = messages(jobs)
    assert (job["watch_id"], job["events"][0]["kv"]["key"]) == ("5", b64("job/1"))
    [deleted] = messages(deletions)
    assert deleted["events"] == [{"type": "DELETE", "kv": {"key": "YQ==", "mod_revision": "5"}}]
    for watch in (one, jobs, deletions):
        watch.close()


def test_the_changes_of_a_revision_are_in_one_message(server: EtcdTestServer) -> None:
    """Also if they are larger than what a server sends at once."""
    watch = server.watch(**ALL)
    messages(watch)
    large = b64("x" * 100_000)
    server.ask("/v3/kv/txn", success=[{"request_put": {"key": b64(str(n)), "value": large}} for n in range(5)])
    server.put("last")
    server.run()
    assert [len(message["events"]) for message in messages(watch)] == [5, 1]
    watch.close()


def test_a_revision_that_fills_a_page_is_sent_although_only_other_keys_follow(server: EtcdTestServer) -> None:
    """The watches share a request, whose second page has no change for the first one."""
    watches = server.watch(key=b64("a"), range_end=b64("b")), server.watch(key=b64("b"))
    for watch, key in zip(watches, "ab", strict=True):
        watch.transport.producer.pauseProducing()
        server.put(key)
    server.ask(
        "/v3/kv/txn", success=[{"request_put": {"key": b64(f"a{n}"), "value": b64("x" * 100_000)}} for n in "123"]
    )
    server.put("b")
    for watch in watches:
        messages(watch)
        watch.transport.producer.resumeProducing()
    server.run()
    assert [[len(each["events"]) for each in messages(watch)] for watch in watches] == [[3], [1]]


def test_signs_of_life(server: EtcdTestServer) -> None:
    watch, other = server.watch(**ALL, progress_notify=True), server.watch(**ALL)
    messages(watch), messages(other)
    server.run(61)
    [progress] = messages(watch)
    assert progress.keys() == {"header"} and messages(other) == []
    watch.close()
    other.close()


@pytest.mark.parametrize(
    ("asked", "reason"),
    [
        ({"key": "Yg==", "range_end": "YQ=="}, "mvcc: watcher range is empty"),
        ({"start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
    ],
)
def test_a_watch_that_is_refused_ends_with_its_first_message(server: EtcdTestServer, asked: Any, reason: str) -> None:
    watch = server.watch(**asked, watch_id=5)
    message, end = watch.chunks()
    result = json.loads(message)["result"]
    assert result.pop("header")["revision"] == "1" and end == b""
    assert result == {"watch_id": "-1", "created": True, "canceled": True, "cancel_reason": reason}
    watch.close()


def test_without_a_leader_only_a_watch_that_has_asked_for_one_ends(server: EtcdTestServer) -> None:
    patient, impatient = server.watch(**ALL), Connection(server)
    impatient.send("/v3/watch", json.dumps({"create_request": ALL}).encode(), "Grpc-Metadata-Hasleader: true")
    messages(patient), messages(impatient)
    server.group.is_down = True
    server.run(5)
    error, end = impatient.chunks()
    codes = {"grpc_code": 14, "http_code": 503, "http_status": "Service Unavailable"}
    assert json.loads(error)["error"] == codes | {"message": "etcdserver: no leader"} and end == b""
    server.run(80)
    server.group.is_down = False
    server.put("a")
    server.run(2)
    assert [event["kv"]["key"] for each in messages(patient) for event in each["events"]] == [b64("a")]
    patient.close()
    impatient.close()


def test_filtered_changes_cause_no_messages(server: EtcdTestServer) -> None:
    watch = server.watch(**ALL, progress_notify=True, filters=["NOPUT"])
    server.put("a")
    assert len(messages(watch)) == 1
    watch.close()


@pytest.mark.slow
def test_a_watch_gets_a_deletion_that_is_too_large_to_be_stored(server: EtcdTestServer) -> None:
    for number in range(17):
        server.put(f"a/{number}", "x" * 1_000_000)
    same, other = server.watch(key=b64("a/"), range_end=b64("a0")), server.watch(key=b64("b"))
    server.ask("/v3/kv/deleterange", key=b64("a/"), range_end=b64("a0"))
    server.put("b")
    assert [[len(each["events"]) for each in messages(watch)[1:]] for watch in (same, other)] == [[17], [1]]
    same.close()
    other.close()


def test_beyond_the_limit_of_the_history_only_watches_of_the_dropped_keys_end() -> None:
    """Both clients are slow, and then share a request."""
    server = EtcdTestServer(knobs=knobs_with(history_bytes=20_000, history_limits=HistoryLimits(bytes_max=50_000)))
    busy, quiet = server.watch(key=b64("a")), server.watch(key=b64("b"))
    for watch, key in ((busy, "a"), (quiet, "b")):
        watch.transport.producer.pauseProducing()
        server.put(key)
    for _ in range(20):
        server.put("a", "x" * 5000)
    server.put("b")
    for watch in (busy, quiet):
        messages(watch)
        watch.transport.producer.resumeProducing()
    server.run()
    [changed], [cancelled] = messages(quiet), messages(busy)
    assert changed["events"][0]["kv"]["mod_revision"] == "24"
    oldest = int(cancelled["compact_revision"])
    assert cancelled["canceled"] and 15 < oldest < 22
    again = server.watch(key=b64("a"), start_revision=oldest)
    assert len(messages(again)[1]["events"]) == 24 - oldest
    assert server.post("/v3/kv/range", {"key": b64("a"), "revision": oldest - 2})[0] == 400
    server.close()


@pytest.mark.knobs(history_bytes=1000)
def test_changes_are_kept_for_five_minutes(server: EtcdTestServer) -> None:
    for _ in range(10):
        server.put("a", "x" * 1000)
    server.clock.pump([0.5] * 2 * 290)
    assert server.post("/v3/kv/range", {"key": b64("a"), "revision": 2})[0] == 200
    server.clock.pump([0.5] * 2 * 15)
    assert server.post("/v3/kv/range", {"key": b64("a"), "revision": 2})[0] == 400
    assert server.group.machine.status().history_bytes < 3000


def test_a_client_that_goes_ends_its_watch(server: EtcdTestServer) -> None:
    """The last request for changes stays at the group for up to a minute."""
    server.put("a")
    held = server.group.watches._polls
    assert len(held) == 1, "the server watches, too"
    watch = server.watch(**ALL)
    assert len(held) == 2
    watch.close()
    server.run(70)
    assert len(held) == 1


def test_a_client_that_does_not_read_gets_nothing_more(server: EtcdTestServer) -> None:
    watch = server.watch(**ALL)
    messages(watch)
    watch.transport.producer.pauseProducing()
    for number in range(5):
        server.put(str(number))
    assert len(watch.chunks()) == 1
    watch.transport.producer.resumeProducing()
    server.run()
    [rest] = messages(watch)
    assert len(rest["events"]) == 4
    watch.close()


def test_a_wrong_request_gets_an_error(server: EtcdTestServer) -> None:
    assert server.post("/v3/watch", b"{}")[0] == 400


def test_a_header_names_a_revision_whose_changes_were_all_sent(server: EtcdTestServer) -> None:
    """Clients continue after it if they lose the connection."""
    for number in range(6):
        server.put(str(number), "x" * 150_000)
    server.put("other")
    watch = server.watch(key="MA==", range_end="OQ==", start_revision=2)
    server.run()
    received = messages(watch)[1:]
    assert len(received) > 1, "the changes are larger than what a server sends at once"
    for message in received:
        assert int(message["header"]["revision"]) >= int(message["events"][-1]["kv"]["mod_revision"])
    for message, following in pairwise(received):
        assert int(message["header"]["revision"]) < int(following["events"][0]["kv"]["mod_revision"])
    assert received[-1]["header"]["revision"] == "8"
    watch.close()


def test_watches_share_a_request(server: EtcdTestServer) -> None:
    """A new one has its own request only until the others end, too. Another request keeps the history."""
    watches = [server.watch(key=b64(key)) for key in "abc"]
    held = server.group.watches._polls
    assert len(held) == 4
    server.run(WATCH_POLL_SECONDS + 1)
    assert len(held) == 2
    for key in "abcab":
        server.put(key, key)
    received = [[event["kv"]["key"] for each in messages(watch)[1:] for event in each["events"]] for watch in watches]
    assert received == [[b64("a")] * 2, [b64("b")] * 2, [b64("c")]]
    assert len(held) == 2
    for watch in watches:
        watch.close()
    assert not server.clerk_of("").watch_requests._requests
