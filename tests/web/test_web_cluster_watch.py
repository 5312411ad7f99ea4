import json
from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from tests.web.example_reports import controller, healthy, member
from twisted_kv.errors import Unavailable
from twisted_kv.interfaces import NotSent
from twisted_kv.operations.hosts.messages import HostSummary, Overview, ServerSummary
from twisted_kv.state_machine.hosts import HostEvent, PlacementSettings
from twisted_kv.web.cluster_watch import SAMPLE_SECONDS, TICK_SECONDS, ClusterWatch


class Network:
    """Answers for the example cluster, and records the queries."""

    def __init__(self) -> None:
        self.report = healthy()
        self.loads: dict[str, Any] = {}
        self.silent: set[str] = set()
        self.error: Exception | None = None
        self.queries: list[tuple[str, str]] = []

    def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]:
        self.queries.append((endpoint, name))
        if self.error is not None:
            return fail(self.error)
        if endpoint in self.silent:
            return fail(NotSent("no connection"))
        if name == "activity":
            return succeed({"users": [], "hot_keys": [], "slow": []})
        if name == "loads":
            return succeed(self.loads.get(endpoint, {"loads": [], "slow": None}))
        if endpoint == "tcp:c:1":
            return succeed(controller(config=self.report["config"], former={}, keepers=[], peers={1: "tcp:c:1"}))
        members = [each for group in self.report["groups"].values() for each in group]
        return succeed(next(each for each in members if each["endpoint"] == endpoint))


class Browser:
    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.ticks = 0

    def send(self, parts: bytes) -> None:
        self.events.append(json.loads(parts))

    def tick(self) -> None:
        self.ticks += 1


class Env:
    def __init__(self, overview: Any = None) -> None:
        self.clock = Clock()
        self.network = Network()
        self.controllers = ["tcp:c:1"]
        self.watch = ClusterWatch(
            self.network,
            lambda: self.controllers,
            self.clock,
            lambda: 1000 + self.clock.seconds(),
            lambda: {"names": ["me"]},
            overview,
        )
        self.browser = Browser()

    def wait_for_samples(self, count: int = 1) -> None:
        for _ in range(count):
            self.clock.advance(SAMPLE_SECONDS)


@pytest.fixture
def env() -> Any:
    made = Env()
    yield made
    made.watch.close()
    assert made.clock.getDelayedCalls() == []


def test_nothing_is_queried_without_browsers(env: Env) -> None:
    env.wait_for_samples(5)
    assert env.network.queries == []
    env.watch.add(env.browser)
    assert env.network.queries
    env.watch.remove(env.browser)
    env.network.queries.clear()
    env.wait_for_samples(5)
    assert env.network.queries == []


def test_a_browser_gets_everything_and_then_changes(env: Env) -> None:
    env.watch.add(env.browser)
    env.wait_for_samples(2)
    first, second, third = env.browser.events
    assert {
        "cluster",
        "hosts",
        "groups",
        "moves",
        "loads",
        "quotas",
        "requests",
        "timeline",
        "placement",
        "slow",
        "here",
        "seen",
        "trouble",
    } == first.keys()
    assert first["here"] == {"names": ["me"]}
    assert first["trouble"] is None
    assert second.keys() == {"groups", "seen"}, "rates need a second sample"
    assert third == {"seen": 1002.0}


def test_all_browsers_share_the_queries(env: Env) -> None:
    env.watch.add(env.browser)
    env.wait_for_samples()
    queries = len(env.network.queries)
    others = [Browser() for _ in range(9)]
    for other in others:
        env.watch.add(other)
    assert len(env.network.queries) == queries
    assert all(other.events[0].keys() >= {"cluster", "groups", "timeline"} for other in others)
    env.wait_for_samples()
    assert len(env.network.queries) <= queries * 3 / 2 + 1
    assert all(other.events[-1] == env.browser.events[-1] for other in others)


def test_a_removed_browser_gets_nothing(env: Env) -> None:
    other = Browser()
    env.watch.add(env.browser)
    env.watch.add(other)
    env.watch.remove(other)
    env.watch.remove(other)
    count = len(other.events)
    env.wait_for_samples()
    assert len(other.events) == count
    assert len(env.browser.events) == 2


def test_the_load_of_a_shard_comes_from_the_leader_of_its_owner(env: Env) -> None:
    env.network.loads["tcp:g100:1"] = {"loads": [0, 1, 10, 100, 0, 1, 9, 9, 9, 9], "slow": None}
    env.network.loads["tcp:g100:2"] = {"loads": [0, 7, 7, 7, 7], "slow": None}
    env.watch.add(env.browser)
    env.network.loads["tcp:g100:1"] = {"loads": [0, 1, 10, 120, 10], "slow": None}
    env.wait_for_samples()
    first, second = (event["loads"] for event in env.browser.events)
    assert (first["keys"], first["operations"]) == ([1, None, None, None], [None] * 4)
    assert second["operations"] == [30.0, None, None, None]


def test_a_new_leader_gives_no_rate_at_first(env: Env) -> None:
    env.network.loads["tcp:g100:1"] = {"loads": [0, 1, 10, 0, 0], "slow": None}
    env.network.loads["tcp:g100:2"] = {"loads": [0, 1, 10, 500, 0], "slow": None}
    env.watch.add(env.browser)
    env.network.report["groups"][100] = [member(100, node, leader=2, term=4) for node in (1, 2, 3)]
    env.wait_for_samples()
    assert "loads" not in env.browser.events[1], "the keys are the same, and there is no rate"


def test_slow_requests_of_all_servers_are_sorted_by_time(env: Env) -> None:
    def slow(at: float) -> dict[str, Any]:
        return {"at": at, "kind": "write", "operations": 1, "shards": [3], "ms": 300.0, "failed": False}

    env.network.loads["tcp:g100:2"] = {"loads": [], "slow": [slow(5.0), slow(7.0)]}
    env.network.loads["tcp:g200:1"] = {"loads": [], "slow": [slow(6.0)]}
    env.watch.add(env.browser)
    requests = env.browser.events[0]["slow"]
    assert [(each["at"], each["gid"], each["endpoint"]) for each in requests] == [
        (7.0, 100, "tcp:g100:2"),
        (6.0, 200, "tcp:g200:1"),
        (5.0, 100, "tcp:g100:2"),
    ]


def test_an_error_is_sent_and_the_query_repeated(env: Env) -> None:
    from twisted_kv.errors import NotAuthorized

    env.network.error = NotAuthorized("status is not for group 100/1")
    env.watch.add(env.browser)
    assert "status is not for group" in env.browser.events[0]["trouble"]
    env.network.error = None
    env.wait_for_samples()
    assert env.browser.events[-1]["trouble"] is None
    assert env.browser.events[-1]["cluster"]["configuration"] == 5


def test_a_bug_is_logged_and_ends_the_queries(env: Env, logged_errors: list[dict[str, Any]]) -> None:
    env.network.loads["tcp:g100:1"] = {"loads": [1, 2], "slow": None}
    env.watch.add(env.browser)
    assert logged_errors.pop()["log_failure"].check(ValueError)


def test_a_cluster_that_does_not_answer(env: Env) -> None:
    env.network.silent = {"tcp:c:1"}
    env.watch.add(env.browser)
    [event] = env.browser.events
    assert event["cluster"]["configuration"] is None
    assert event["cluster"]["unreachable"] == ["tcp:c:1"]


def test_ticks_are_sent_while_a_query_takes_long(env: Env) -> None:
    env.network.ask = lambda *_, **__: Deferred()  # type: ignore[method-assign]
    env.watch.add(env.browser)
    env.clock.pump([TICK_SECONDS] * 3)
    assert (env.browser.ticks, env.browser.events) == (3, [])


def test_a_host_sends_the_placement_and_keeps_it_while_the_controllers_do_not_answer() -> None:
    """A group that has a member on no host can still be changed by hand."""
    (hosted, endpoints), (_, others) = healthy()["config"]["groups"].items()
    servers = tuple([ServerSummary("", 0, 0, at, "voter") for at in ("tcp:c:1", *endpoints, others[0])])
    hosts = [HostSummary(state, "", "", "", 1, state, 0, 0, 0, servers) for state in ("active", "removed")]
    history = (HostEvent(1.0, "older"), HostEvent(2.0, "newer"))
    answers = [Overview("", PlacementSettings(), tuple(hosts), (), 1, None, history)]
    env = Env(lambda: succeed(answers.pop()) if answers else fail(Unavailable("no majority")))
    env.watch.add(env.browser)
    placement = env.browser.events[-1]["placement"]
    assert (placement["is_current"], placement["hosted_groups"]) == (True, ["controller", hosted])
    assert [host["name"] for host in placement["hosts"]] == ["active"]
    assert [event["text"] for event in placement["history"]] == ["newer", "older"]
    env.wait_for_samples()
    assert env.browser.events[-1]["placement"] == placement | {"is_current": False}
    env.watch.close()


def test_names_are_collected_on_request_and_once_per_interval(env: Env) -> None:
    env.network.report["groups"][100][0]["version"] = "0.4.0"
    env.watch.add(env.browser)
    for expected in range(3):
        assert env.network.queries.count(("tcp:g100:1", "activity")) == expected
        for _ in range(5):
            Deferred.fromCoroutine(env.watch.activity())
        env.wait_for_samples()
