from typing import Any

from tests.web.example_reports import healthy, member, report, sample
from twisted_kv.web.console_state import state_parts
from twisted_kv.web.timeline import GAP_SECONDS, KEPT_MAX, Timeline


class Samples:
    """Samples of the example cluster, one second apart."""

    def __init__(self) -> None:
        self.timeline = Timeline()
        self.at = 1000.0
        self.add(healthy())

    def add(self, now: dict[str, Any], seconds: float = 1.0) -> list[tuple[str, Any, str]]:
        before = len(self.timeline.events())
        self.timeline.add_sample(state_parts(sample(now), {}, {}), self.at)
        self.at += seconds
        events = self.timeline.events()
        return [(each["kind"], each["group"], each["text"]) for each in events[: len(events) - before]][::-1]


def pulling(shard: int, source: int) -> dict[str, Any]:
    return {"shard": shard, "num": 6, "phase": "pulling", "gid": source, "bytes": 0, "total_bytes": 0}


def test_the_first_event() -> None:
    [first] = Samples().timeline.events()
    assert first == {
        "at": 1000.0,
        "kind": "watch",
        "group": None,
        "text": "this server started watching: configuration 5, 2 groups",
    }


def test_no_event_without_a_change() -> None:
    assert Samples().add(healthy()) == []


def test_a_configuration_lists_the_moved_shards() -> None:
    samples, now = Samples(), healthy()
    now["config"] = {**now["config"], "num": 6, "shards": [200, 200, 200, 0]}
    assert samples.add(now) == [
        ("configuration", None, "configuration 6: 2 shards 0,2 from group 100 to group 200; "
         "shard 3 from group 200 to nobody")
    ]  # fmt: skip
    now = {**now, "config": {**now["config"], "num": 7}}
    assert samples.add(now) == [("configuration", None, "configuration 7: no shard moves")]


def test_new_leaders_and_silent_members() -> None:
    samples = Samples()
    without = {100: [member(100, node, leader=0, term=4) for node in (2, 3)], 200: healthy()["groups"][200]}
    unreachable = report(without, [100, 200] * 2, unreachable=("tcp:g100:1",))
    assert samples.add(unreachable) == [
        ("leader", 100, "group 100: no leader; node 1 led in term 3"),
        ("member", 100, "group 100: tcp:g100:1 does not answer"),
    ]
    without[100] = [member(100, node, leader=2, term=4) for node in (2, 3)]
    assert samples.add(unreachable) == [("leader", 100, "group 100: node 2 leads in term 4")]
    without[100] = [member(100, node, leader=2, term=5) for node in (1, 2, 3)]
    assert samples.add(report(without, [100, 200] * 2)) == [
        ("leader", 100, "group 100: node 2 leads again, in term 5"),
        ("member", 100, "group 100: tcp:g100:1 answers again"),
    ]


def test_start_and_end_of_moves() -> None:
    samples, now = Samples(), healthy()
    now["groups"][100] = [member(100, 1, pending=[pulling(1, 200)]), member(100, 2)]
    assert samples.add(now, 4.0) == [("begin", 100, "shard 1 moving to group 100")]
    now["groups"][100] = [member(100, 1, pending=[pulling(1, 200), pulling(2, 200), pulling(3, 200)]), member(100, 2)]
    assert samples.add(now) == [("begin", 100, "2 shards 2-3 moving to group 100")]
    now["groups"][100] = []
    assert [kind for kind, *_ in samples.add(now)] == []
    assert samples.add(healthy()) == [("arrival", 100, "3 shards 1-3 arrived at group 100 within 6 s")]


def test_a_time_without_samples_is_an_event() -> None:
    samples = Samples()
    samples.at += GAP_SECONDS + 600
    now = healthy()
    now["config"] = {**now["config"], "num": 6}
    events = samples.add(now)
    assert events[0] == (
        "watch",
        None,
        "nobody watched for 10 min: the next changes may have happened at any time in between",
    )
    assert [kind for kind, *_ in events] == ["watch", "configuration"]


def test_the_number_of_events_is_limited() -> None:
    samples = Samples()
    for num in range(KEPT_MAX + 10):
        now = healthy()
        now["config"] = {**now["config"], "num": 6 + num}
        samples.add(now)
    events = samples.timeline.events()
    assert len(events) == KEPT_MAX
    assert events[0]["text"].startswith(f"configuration {5 + KEPT_MAX + 10}:")
