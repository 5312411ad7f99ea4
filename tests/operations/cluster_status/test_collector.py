from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.common.status_fields import from_plain, to_plain
from twisted_kv.errors import CommandRefused, Unavailable
from twisted_kv.interfaces import NotSent
from twisted_kv.operations.cluster_status.availability import outage_text
from twisted_kv.operations.cluster_status.collector import RATE_SECONDS, StatusCollector, cluster_status
from twisted_kv.operations.cluster_status.problems import Severity, warning_lines, worst_severity
from twisted_kv.operations.cluster_status.query import RETRY_SECONDS
from twisted_kv.operations.cluster_status.report import ClusterReport, Outage

PEERS = {1: "c1", 2: "c2", 3: "c3"}


def controller(
    node: int, num: int = 1, former: dict[int, list[str]] | None = None, **groups: list[str]
) -> dict[str, Any]:
    config = {"num": num, "shards": [100], "groups": {int(name[1:]): ends for name, ends in groups.items()}}
    return {"node": node, "role": "follower", "config": config, "former": former or {}, "peers": PEERS}


class FakeServers:
    """Servers by endpoint; others refuse the connection."""

    def __init__(self, **statuses: Any) -> None:
        self.clock = Clock()
        self.statuses = statuses

    def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]:
        assert (name, arguments) == ("status", ())
        if endpoint not in self.statuses:
            return fail(NotSent("refused"))
        return succeed(self.statuses[endpoint])

    def status(self, *controllers: str, timeout: float = 5) -> Any:
        """Return the report as ``status --json`` prints it."""
        return to_plain(self.report(*controllers, timeout=timeout))

    def report(self, *controllers: str, timeout: float = 5) -> ClusterReport:
        ended: list[Any] = []
        ensureDeferred(cluster_status(self, self.clock, controllers, timeout)).addBoth(ended.append)
        while not ended:
            self.clock.advance(RETRY_SECONDS)
        assert not isinstance(ended[0], Failure), ended[0]
        return ended[0]


def test_report_without_a_majority() -> None:
    servers = FakeServers(c2=controller(2, g100=["a", "b"]), b={"node": 2, "role": "leader", "voter": True})
    report = servers.status("c1", "c2", "c3")
    assert report == {
        "controller": [{"node": 2, "role": "follower", "endpoint": "c2"}],
        "groups": {100: [{"node": 2, "role": "leader", "voter": True, "endpoint": "b"}]},
        "config": {"num": 1, "shards": [100], "groups": {100: ["a", "b"]}},
        "unserved": [
            {"group": "controller", "servers": 3, "voters": 1, "leader": True},
            {"group": 100, "servers": 2, "voters": 1, "leader": True},
        ],
        "unreachable": ["c1", "c3", "a"],
    }


def test_shards_without_a_group_are_counted() -> None:
    """As after the last group left."""
    servers = FakeServers(c1=controller(4))
    status: dict[str, Any] = servers.statuses["c1"]
    status["config"]["shards"] = [0, 0]
    assert servers.status("c1")["ownerless"] == 2
    status["config"]["shards"] = [100, 100]
    assert "ownerless" not in servers.status("c1")


def test_full_disks_are_reported() -> None:
    """Such a server neither leads nor votes (hazard 28)."""
    servers = FakeServers(c1=controller(1, 4, g100=["a"]), a={"node": 2, "role": "follower", "voter": True})
    assert "without_room" not in servers.status("c1")
    status: dict[str, Any] = servers.statuses["a"]
    status["disk_full"] = True
    assert servers.status("c1")["without_room"] == [{"group": 100, "node": 2}]


@pytest.mark.parametrize("problem", ["disk_full", "disk_stalled"])
def test_voters_that_cannot_write_to_their_disks_are_no_majority(problem: str) -> None:
    """A stalled member ignores messages, so it still names its last leader."""
    members = {name: {"node": node, "role": "follower", "leader": 3} for node, name in enumerate("abc", 1)}
    members["c"]["role"] = "leader"
    servers = FakeServers(c1=controller(1, g100=[*members]), c2=controller(2, g100=[*members]), **members)
    members["a"][problem] = True
    assert worst_severity(servers.report("c1")) < Severity.BLOCKED
    members["b"][problem] = True
    report = servers.report("c1")
    assert worst_severity(report) is Severity.OUTAGE
    assert "group 100 cannot serve: the disks of nodes 1, 2 are full or stalled" in warning_lines(report)


def test_a_failed_read_is_an_outage_although_every_server_looks_healthy() -> None:
    controllers = {name: controller(node, g100=["a"]) for node, name in PEERS.items()}
    servers = FakeServers(**controllers, a={"node": 1, "role": "leader"})
    assert worst_severity(servers.report("c1")) < Severity.BLOCKED
    reports: list[Any] = []
    collector = StatusCollector(servers, ["c1"], lambda key: fail(Unavailable("no response")))
    ensureDeferred(collector.collect()).addBoth(reports.append)
    assert worst_severity(reports[0]) is Severity.OUTAGE
    assert "shard 0 cannot be read: no response" in warning_lines(reports[0])


def test_shards_that_nobody_has_are_reported() -> None:
    servers = FakeServers(c1=controller(1, 4, g100=["a"]), a={"node": 2, "role": "leader", "gone": [3]})
    assert servers.status("c1")["gone"] == {100: [3]}


def test_the_newest_configuration_is_reported() -> None:
    servers = FakeServers(c1=controller(1, 4, g100=["old"]), c2=controller(2, 5, g100=["new"]), c3=controller(3))
    report = servers.status("c3", "c1", "c2")
    assert report["config"]["num"] == 5
    assert [member["node"] for member in report["controller"]] == [1, 2, 3]
    assert report["unreachable"] == ["new"]


def test_controllers_that_were_not_given_are_found() -> None:
    servers = FakeServers(c1=controller(1), c3=controller(3))
    report = servers.status("c1")
    assert [member["node"] for member in report["controller"]] == [1, 3]
    assert report["unreachable"] == ["c2"]


def test_a_controller_that_was_replaced_is_not_missing() -> None:
    """The client still has its endpoint, and finds the new one."""
    new = {1: "c1", 2: "c2", 4: "c4"}
    statuses = {f"c{node}": controller(node) | {"peers": new} for node in new}
    report = FakeServers(**statuses).status("c1", "c2", "c3")
    assert [member["node"] for member in report["controller"]] == [1, 2, 4]
    assert report["unreachable"] == [] and "unserved" not in report
    del statuses["c4"]
    assert FakeServers(**statuses).status("c1", "c2", "c3")["unreachable"] == ["c4"]


def test_controllers_behind_proxies_are_not_counted_twice() -> None:
    """The peers may use other endpoints than the client."""
    servers = FakeServers(p1=controller(1), p2=controller(2), c1=controller(1), c2=controller(2))
    report = servers.status("p1", "p2", "p3")
    assert [member["endpoint"] for member in report["controller"]] == ["p1", "p2"]
    assert report["unreachable"] == ["p3"]


def test_a_group_that_left_is_reported_while_it_answers() -> None:
    """It may be shut down as soon as it is free."""
    former = {101: ["x", "y"]}
    servers = FakeServers(c1=controller(1, former=former, g100=["a"]), a={"node": 1, "configuration": 1}, x={"node": 1})
    servers.statuses["x"] |= {"configuration": 1, "copies": 7}
    report = servers.status("c1")
    assert report["groups"][101] == [{"node": 1, "configuration": 1, "copies": 7, "endpoint": "x"}]
    assert report["left"] == {101: "needed"} and "y" in report["unreachable"]
    servers.statuses["x"]["copies"] = 0
    assert servers.status("c1")["left"] == {101: "free"}
    del servers.statuses["x"]
    report = servers.status("c1")
    assert [*report["groups"]] == [100] and "left" not in report
    assert report["unreachable"] == ["c2", "c3"], "it may be shut down"


@pytest.mark.parametrize(
    ("status", "keepers", "state"),
    [
        ({"configuration": 1, "pending": [{"shard": 1, "phase": "pulling", "gid": 101}]}, [], "needed"),
        ({"configuration": 1}, [101], "needed"),
        ({"configuration": 0}, [], "unknown"),
    ],
    ids=["pulled from", "the last that had it", "others are behind"],
)
def test_a_group_that_left_is_unreachable_if_it_may_be_needed(status: Any, keepers: list[int], state: str) -> None:
    """A group that does not answer may still have data."""
    servers = FakeServers(
        c1=controller(1, former={101: ["x", "y"]}, g100=["a"]) | {"keepers": keepers}, a={"node": 1} | status
    )
    report = servers.status("c1")
    assert report["groups"][101] == []
    assert report["left"] == {101: state}
    assert (101 in [outage["group"] for outage in report["unserved"]]) is (state == "needed")
    assert report["unreachable"] == ["c2", "c3", "x", "y"]
    assert not {"former", "keepers"} & report["controller"][0].keys()


def test_a_source_group_that_left_the_configuration_is_reported() -> None:
    """Its shards have moved twice, so the newest configuration does not contain its endpoints."""
    pending = [{"shard": 1, "phase": "pulling", "gid": 102}]
    servers = FakeServers(c1=controller(1, g100=["a"]), a={"node": 1, "configuration": 1, "pending": pending})
    report = servers.status("c1")
    assert report["groups"][102] == [] and report["left"] == {102: "needed"}


def test_a_group_to_which_no_shard_refers_is_reported_only_if_it_answers_or_is_needed() -> None:
    """Most of them were shut down long ago."""
    status = controller(1, g100=["a"]) | {"earlier": {102: ["x"]}, "waiting": {102: ["x"]}}
    servers = FakeServers(c1=status, a={"node": 1, "configuration": 0})
    assert "left" not in servers.status("c1")
    servers.statuses["a"] |= {"configuration": 1, "pending": [{"shard": 1, "phase": "pulling", "gid": 102}]}
    report = servers.status("c1")
    assert report["left"] == {102: "needed"} and "x" in report["unreachable"]
    servers.statuses |= {"a": {"node": 1, "configuration": 1}, "x": {"node": 1, "configuration": 1}}
    report = servers.status("c1")
    assert report["left"] == {102: "free"} and "not_joined" not in report


def test_servers_of_another_group_are_reported_separately() -> None:
    """After a wrong readdress or an unchecked join they would look like a healthy group."""
    servers = FakeServers(c1=controller(1, g100=["a", "b", "c1"]), a={"node": 1, "gid": 100}, b={"node": 2, "gid": 101})
    servers.statuses["c1"] |= {"gid": 0}
    report = servers.status("c1")
    assert [member["endpoint"] for member in report["groups"][100]] == ["a"]
    assert report["strangers"] == [
        {"endpoint": "b", "listed": 100, "gid": 101},
        {"endpoint": "c1", "listed": 100, "gid": 0},
    ]
    assert report["unreachable"] == ["c2", "c3"]


def test_a_running_group_that_has_not_joined_is_reported() -> None:
    """Unless the newest configuration contains the group, or it has just left."""
    servers = FakeServers(c1=controller(1, former={102: ["x"]}, g100=["a"]), c2=controller(2), a={"node": 1})
    servers.statuses["c1"] |= {"waiting": {101: ["d", "e"], 102: ["x"]}}
    servers.statuses["c2"] |= {"waiting": {101: ["e", "f"], 100: ["a"]}}
    report = servers.status("c1")
    assert report["not_joined"] == {101: ["d", "e", "f"]}
    assert not any("waiting" in member for member in report["controller"])


def test_servers_that_are_being_added_are_reported() -> None:
    """They are in no configuration yet; their leader knows them."""
    learner = {"node": 4, "endpoint": "d", "answers": True, "behind": 7}
    leader = {"node": 2, "role": "leader", "learners": [learner]}
    servers = FakeServers(c1=controller(1, g100=["a", "b"]), a={"node": 1, "role": "follower"}, b=leader)
    assert servers.status("c1")["joining"] == [{"group": 100, **learner}]


def test_a_controller_that_is_being_added_does_not_vote() -> None:
    """Two of three serve, while the third one is replaced."""
    learner = {"node": 4, "endpoint": "c4", "answers": False, "behind": None}
    both = {node: controller(node) | {"peers": PEERS | {4: "c4"}, "voter": True, "leader": 1} for node in (1, 2)}
    both[1]["learners"] = [learner]
    assert "unserved" not in FakeServers(c1=both[1], c2=both[2]).status("c1", "c2")


def test_controllers_that_have_lost_configurations_are_reported() -> None:
    """The next one would contradict what the group has applied."""
    group = {"node": 1, "role": "leader", "configuration": 7}
    servers = FakeServers(c1=controller(1, 5, g100=["a"]), a=group)
    assert servers.status("c1")["ahead"] == {100: 7}
    assert "ahead" not in FakeServers(c1=controller(1, 7, g100=["a"]), a=group).status("c1")
    # After further changes, the controllers have other configurations with these numbers.
    group["contradicted"] = True
    assert FakeServers(c1=controller(1, 9, g100=["a"]), a=group).status("c1")["ahead"] == {100: 7}


def test_a_group_that_reaches_no_controller_is_reported_while_these_have_a_leader() -> None:
    group = {"node": 1, "role": "leader", "configuration": 5, "cut_off": True}
    assert FakeServers(c1=controller(1, 5, g100=["a"]), a=group).status("c1")["cut_off"] == [100]
    waiting = {"node": 1, "role": "forming", "voter": False, "leader": 0, "configuration": 5, "unchecked": True}
    *_, outage = FakeServers(c1=controller(1, 5, g100=["a"]), a=waiting).status("c1")["unserved"]
    assert outage["unchecked"]
    servers = FakeServers(c1=controller(1, 5, g100=["a", "b", "off"]), a=waiting, b={"node": 2, "leader": 0})
    assert servers.status("c1")["unserved"][-1]["unchecked"], "with it they would be a majority"
    leaderless = controller(1, 5, g100=["a"]) | {"role": "candidate", "leader": 0}
    assert "cut_off" not in FakeServers(c1=leaderless, a=group).status("c1")


def test_a_group_of_another_cluster_cannot_serve() -> None:
    """It was joined without a check."""
    controllers, group = controller(1, 5, g100=["a"]) | {"cluster": "A"}, {"node": 1, "role": "leader", "cluster": "B"}
    report = FakeServers(c1=controllers, a=group).status("c1")
    assert report["strangers"] == [{"endpoint": "a", "listed": 100, "gid": 100}]
    assert report["unserved"][-1]["group"] == 100


def test_a_wrong_certificate_is_named() -> None:
    """Its server was only called unreachable, although it runs."""
    wrong = NotSent("a cannot be reached: TLS: its certificate is not for this host")
    report = FakeServers(c1=controller(1, 5, g100=["a", "off"]), a=Failure(wrong)).status("c1")
    assert report["certificates"] == {"a": str(wrong)} and report["unreachable"][-2:] == ["a", "off"]


def test_a_server_that_hears_nothing_of_its_leader_is_reported() -> None:
    leader, moved = {"node": 1, "role": "leader"}, {"node": 2, "role": "candidate"}
    controllers = controller(1, 5, g100=["a", "b"])
    assert FakeServers(c1=controllers, a=leader, b=moved).status("c1")["unreached"] == [{"group": 100, "node": 2}]
    behind = {"node": 2, "role": "follower", "leader": 0, "missing": 26}
    assert FakeServers(c1=controllers, a=leader, b=behind).status("c1")["unreached"] == [{"group": 100, "node": 2}]
    recovered = leader | {"other_group_joined": True}
    assert "unreached" not in FakeServers(c1=controllers, a=recovered, b=moved).status("c1")
    assert "unreached" not in FakeServers(c1=controllers, a=moved | {"node": 1}, b=moved).status("c1")


def test_controllers_that_lead_side_by_side_cannot_serve() -> None:
    """Each makes its own configurations. A leader that was deposed is another matter."""
    one, other = (controller(node) | {"role": "leader", "peers": {node: f"c{node}"}} for node in (1, 3))
    (outage,) = FakeServers(c1=one, c3=other).status("c1", "c2", "c3")["unserved"]
    assert outage["rivals"] == ["c1", "c3"] and "c1 and c3 are each a leader" in outage_text(from_plain(Outage, outage))
    grown = other | {"peers": PEERS}
    assert FakeServers(c1=one, c3=grown).status("c1", "c2", "c3")["unserved"][0]["rivals"] == ["c1", "c3"]
    assert "unserved" not in FakeServers(c1=one | {"peers": PEERS}, c3=grown).status("c1", "c2", "c3")


def after_a_move(leader: int = 1, **moved: Any) -> FakeServers:
    """Node 2 runs at "new", and readdress was forgotten; node 3 is down."""
    member = {"role": "follower", "leader": leader, "voter": True, "voters": 3, "peers": {1: "a", 2: "new", 3: "c"}}
    nodes = {node: member | {"node": node} | ({"role": "leader"} if node == leader else {}) for node in (1, 2)}
    controllers = {f"c{node}": controller(node, 5, g100=["a", "b", "c"]) for node in PEERS}
    return FakeServers(**controllers, a=nodes[1], new=nodes[2] | moved)


def test_a_server_that_has_moved_is_found_and_counts() -> None:
    """The group was said not to serve, which invites a recovery."""
    report = after_a_move().status("c1")
    assert report["moved"] == [{"group": 100, "node": 2, "endpoint": "new"}]
    assert "unserved" not in report and report["unreachable"] == ["b", "c"]
    assert [(each["endpoint"], "peers" in each) for each in report["groups"][100]] == [("a", False), ("new", False)]


def test_a_group_whose_leader_has_moved_cannot_serve() -> None:
    (outage,) = after_a_move(leader=2).status("c1")["unserved"]
    assert outage["unlisted"] == 2


@pytest.mark.parametrize("other", [{"voter": False}, {"gid": 101}])
def test_only_voters_of_the_group_count_as_moved(other: dict[str, Any]) -> None:
    report = after_a_move(**other).status("c1")
    assert "moved" not in report and report["unserved"][0]["voters"] == 1


def test_addresses_of_peers_behind_proxies_are_not_asked() -> None:
    servers = after_a_move()
    servers.statuses["a"]["peers"][1] = "internal"
    assert "moved" not in servers.status("c1")


def test_a_configuration_that_was_created_meanwhile_is_not_lost() -> None:
    class Servers(FakeServers):
        def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]:
            answer = super().ask(endpoint, name, *arguments, timeout=timeout)
            self.statuses["c1"] = controller(1, 7, g100=["a"])
            return answer

    servers = Servers(c1=controller(1, 6, g100=["a"]), a={"node": 1, "role": "leader", "configuration": 7})
    assert "ahead" not in servers.status("c1")


def test_a_kv_node_is_controller_and_group() -> None:
    part = controller(1, g1=["n"]) | {"peers": {1: "n"}}
    servers = FakeServers(n={"controller": part, "group": {"node": 1, "keys": 3}})
    report = servers.status("n")
    assert report["controller"][0]["node"] == 1
    assert report["groups"] == {1: [{"node": 1, "keys": 3, "endpoint": "n"}]}
    assert report["unreachable"] == [] and "unserved" not in report


def test_starting_controllers_are_queried_until_the_timeout() -> None:
    servers = FakeServers()
    servers.clock.callLater(1.0, servers.statuses.update, {"c1": controller(1)})
    assert servers.status("c1", "c2", "c3")["controller"] != []
    assert 1.0 <= servers.clock.seconds() < 2.0


def test_a_server_of_a_group_given_as_controller_is_an_error() -> None:
    servers = FakeServers(c1=controller(1), a={"node": 1, "gid": 100, "kind": "group"})
    failures: list[Any] = []
    ensureDeferred(cluster_status(servers, servers.clock, ["c1", "a"], 5)).addErrback(failures.append)
    assert failures[0].check(CommandRefused)
    assert failures[0].getErrorMessage() == "a is a server of group 100, not a controller"


def test_a_peer_that_is_not_a_controller_is_unreachable() -> None:
    """Another server listens at the former address of a controller."""
    report = FakeServers(c1=controller(1), c2={"node": 1, "gid": 100}).status("c1")
    assert report["unreachable"] == ["c2", "c3"] and len(report["controller"]) == 1


def test_report_without_any_answer() -> None:
    servers = FakeServers()
    report = servers.status("c1", timeout=1)
    assert report.pop("unserved") == [{"group": "controller", "servers": 1, "voters": 0, "leader": False}]
    assert report == {"controller": [], "groups": {}, "config": {}, "unreachable": ["c1"]}
    assert servers.clock.seconds() == pytest.approx(1.0, abs=2 * RETRY_SECONDS)


def test_transfer_rates_need_a_second_status() -> None:
    """A move is visible with bytes, rate and expected end."""
    copy = {"shard": 7, "from": 101, "bytes": 100, "total_bytes": 900}
    servers = FakeServers(c1=controller(1, g100=["a"]), a={"node": 1, "arriving": [copy]})
    servers.clock.callLater(
        RATE_SECONDS / 2, servers.statuses.update, {"a": {"node": 1, "arriving": [copy | {"bytes": 300}]}}
    )
    (member,) = servers.status("c1")["groups"][100]
    assert member["arriving"] == [copy | {"bytes": 300, "bytes_per_second": 200, "seconds_left": 3.0}]
    assert servers.clock.seconds() == pytest.approx(RATE_SECONDS)


def test_a_receiver_that_stops_before_the_second_status_has_no_rate() -> None:
    copy = {"shard": 7, "from": 101, "bytes": 100, "total_bytes": 900}
    servers = FakeServers(c1=controller(1, g100=["a"]), a={"node": 1, "arriving": [copy]})
    servers.clock.callLater(RATE_SECONDS / 2, servers.statuses.pop, "a")
    (member,) = servers.status("c1")["groups"][100]
    assert member["arriving"] == [copy]


def test_without_controllers_the_groups_of_the_last_configuration_are_queried() -> None:
    """While no controller answers, too; it says which do not."""
    servers = FakeServers(c1=controller(1, 3, g100=["a", "b"]), a={"node": 1}, b={"node": 2})
    collector = StatusCollector(servers, ["c1", "c2"])

    def look() -> Any:
        reports: list[Any] = []
        ensureDeferred(collector.collect()).addBoth(reports.append)
        return to_plain(reports[0])

    assert [member["node"] for member in look()["groups"][100]] == [1, 2]
    del servers.statuses["c1"], servers.statuses["b"]
    report = look()
    assert report["controller"] == [] and report["config"]["num"] == 3
    assert [member["node"] for member in report["groups"][100]] == [1]
    assert report["unreachable"] == ["c1", "c2", "b"]
    servers.statuses["c1"] = controller(1, 2, g99=["z"])
    assert look()["config"]["num"] == 3, "an outdated controller does not change the configuration"


def test_a_controller_of_another_cluster_is_reported() -> None:
    """An old kv-node at the address of a controller that is off: it would take writes that nobody else reads."""
    own = {f"c{node}": controller(node, 5, g100=["a"]) | {"cluster": "ours"} for node in (2, 3)}
    old = controller(1, 9, g1=["c1"]) | {"cluster": "old", "peers": {1: "c1"}}
    report = FakeServers(c1={"controller": old, "group": {}}, a={"node": 1}, **own).status("c1", "c2", "c3")
    assert report["foreign"] == {"c1": "old"}
    assert report["config"]["num"] == 5 and [member["node"] for member in report["controller"]] == [2, 3]
    report = FakeServers(c1={"controller": old, "group": {}}, a={"node": 1}, c2=own["c2"]).status("c1", "c2", "c3")
    assert report["foreign"] == {"c1": "old"}, "one against one: ours has three controllers"
    assert "other_controllers" not in report
    report = FakeServers(c1={"controller": old, "group": {}}).status("c1", "c2", "c3")
    assert report["other_controllers"] == ["c2", "c3"], "only the old one answers"


def test_a_host_that_names_the_controllers_is_not_reported_as_silent() -> None:
    only = controller(1, g100=["a"]) | {"peers": {1: "c1"}}
    report = FakeServers(h={"kind": "host", "node": 0, "peers": {1: "c1"}}, c1=only, a={"node": 1}).status("h", "c1")
    assert [member["node"] for member in report["controller"]] == [1] and "other_controllers" not in report


def test_a_configuration_is_unknown_until_the_controllers_have_a_leader() -> None:
    """After a power failure a single controller knows only its last checkpoint."""
    alone = controller(1, 0) | {"leader": 0, "waiting": {100: ["a"]}}
    alone["config"]["shards"] = [0, 0]
    report = FakeServers(c1=alone).status("c1")
    assert report["unconfirmed"] and not {"ownerless", "not_joined"} & report.keys()
    alone["leader"] = 1
    report = FakeServers(c1=alone).status("c1")
    assert (report["ownerless"], report["not_joined"]) == (2, {100: ["a"]}) and "unconfirmed" not in report


def test_a_group_that_joined_without_all_addresses_is_reported() -> None:
    """One server of three is down: the others serve, but only clients that find the leader notice that."""
    member = {"node": 1, "role": "follower", "voter": True, "voters": 3}
    servers = FakeServers(c1=controller(1, g100=["a", "b"]), a=member | {"leader": 1})
    report = servers.status("c1")
    assert report["missing_addresses"] == {100: 3}
    assert [outage["group"] for outage in report["unserved"]] == ["controller"]
    servers.statuses["a"] = member | {"leader": 3}
    [_, outage] = servers.status("c1")["unserved"]
    assert outage["unlisted"] == 3


def test_older_copies_are_named_also_beside_an_empty_directory() -> None:
    copy = {"role": "follower", "leader": 0, "configuration": 5, "missing": 13}
    empty = {"node": 3, "role": "forming", "leader": 0, "voter": False, "configuration": 0}
    servers = FakeServers(
        c1=controller(1, 5, g100=["a", "b", "c"]), a=copy | {"node": 1}, b=copy | {"node": 2}, c=empty
    )
    assert servers.status("c1")["unserved"][-1]["missing"] == 13


def test_fields_of_newer_servers_are_passed_on() -> None:
    """Unknown fields and fields of another type reach the JSON, and missing fields stay missing."""
    learner = {"node": 4, "answers": True, "behind": 7, "rack": "r2"}
    pending = {"shard": 0, "phase": "parked", "since": 3}
    member = {"node": 1, "role": "leader", "zone": "z1", "level": [1, 2], "learners": [learner], "pending": [pending]}
    servers = FakeServers(c1=controller(1, g100=["a"]), a=member)
    servers.statuses["c1"]["config"]["zones"] = ["z1"]
    report = servers.status("c1")
    assert report["groups"] == {100: [member | {"endpoint": "a"}]}
    assert report["joining"] == [{"group": 100, **learner}] and report["config"]["zones"] == ["z1"]
