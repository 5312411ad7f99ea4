"""No single wrong clock makes a Redis key expire early or late."""

import pytest
from twisted.internet.defer import fail, succeed

from tests.listeners.redis.simulated_redis import SHARDS, SimulatedRedis, wall_clock
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.interfaces import NotSent
from twisted_kv.listeners.redis.execution.group_clock import PAUSE_SECONDS, GroupClock

pytestmark = pytest.mark.slow

WRONG = pytest.mark.parametrize("error", [600, -600])


class Clocks:
    """A cluster with wrong clocks. ``errors`` has the seconds for each listener's name or member's index."""

    def __init__(self, cluster):
        self.cluster, self.errors, self.listeners = cluster, {}, []
        self.endpoints = cluster.run(cluster.controller_clerk().query()).members[0].endpoints

    def unix_ms(self, name=None):
        return wall_clock(self.cluster.now + self.errors.get(name, 0))

    def ask(self, endpoint):
        error = self.errors.get(index := self.endpoints.index(endpoint))
        return fail(error) if isinstance(error, Exception) else succeed(self.unix_ms(index) / 1000)

    def connect(self, name):
        clock = GroupClock(lambda: int(1000 * self.cluster.now), lambda: self.unix_ms(name))
        self.listeners.append(listener := SimulatedRedis(self.cluster, name, group_clock=clock))
        clock.follow(listener.shared.background, self.ask)
        return listener.connect()


@pytest.fixture
def clocks(request):
    with InspectedCluster(groups=1, members=getattr(request, "param", 3), controllers=1, shards=SHARDS) as cluster:
        yield (made := Clocks(cluster))
        for listener in made.listeners:
            listener.close()


@WRONG
@pytest.mark.parametrize("wrong", ["second", 0, 1, 2])
def test_one_wrong_clock_changes_nothing(clocks, wrong, error):
    clocks.errors[wrong] = error
    first, second = clocks.connect("first"), clocks.connect("second")
    second.check(("SET other 1 EX 30", "OK"), (f"SET until 1 PXAT {clocks.unix_ms() + 30_000}", "OK"))
    first.check(("SET lock 1 EX 30", "OK"), ("TTL other", 30), ("TTL until", 30))
    second.check(("SET lock 2 NX", None), ("KEYS l*", [b"lock"]), ("TTL lock", 30), ("SET short 1 PX 100", "OK"))
    clocks.cluster.pass_time(0.2)
    for client in (second, first):
        client.check(("GET short", None), ("EXISTS lock other until", 3))
    clocks.cluster.pass_time(30)
    second.check(("EXISTS lock other until", 0))


@WRONG
@pytest.mark.parametrize("clocks", [1], indirect=True)
def test_the_only_clock_jumps(clocks, error):
    client = clocks.connect("only")
    client.ask_all("SET count 0 EX 60", "RPUSH list a", "EXPIRE list 60")
    for _ in range(4):
        client.ask("INCR count")
    clocks.errors = {"only": error, 0: error}
    clocks.cluster.pass_time(2 * PAUSE_SECONDS)
    assert abs(int(client.ask("TIME")[0]) - clocks.unix_ms(0) / 1000) < 2
    client.check(("GET count", b"4"), ("INCR count", 5), ("RPUSH list b", 2))
    for key in ("count", "list"):
        assert 39 <= client.ask(f"TTL {key}") <= 48
    clocks.cluster.pass_time(50)
    client.check(("EXISTS count list", 0))


@WRONG
def test_a_wrong_clock_does_not_win_while_others_are_down(clocks, error):
    clocks.errors[0] = error
    client = clocks.connect("first")
    client.ask("GET a")
    for down in ([1], [1, 2]):
        clocks.errors |= dict.fromkeys(down, NotSent("down"))
        clocks.cluster.pass_time(2 * PAUSE_SECONDS)
        assert abs(int(client.ask("TIME")[0]) - clocks.unix_ms() / 1000) < 2


@pytest.mark.parametrize("answer", [NotSent("down"), RuntimeError("an older server has no such method")])
def test_without_answers_a_fast_listener_relies_on_the_stored_time_to_live(clocks, answer):
    clocks.connect("first").ask("SET lock 1 EX 300")
    clocks.errors = {"fast": 600} | dict.fromkeys(range(3), answer)
    clocks.connect("fast").check(("SET lock 2 NX", None), ("KEYS *", [b"lock"]))


def test_keys_expire_during_an_outage(clocks):
    clocks.errors[0] = 600
    client, cluster = clocks.connect("first"), clocks.cluster
    client.ask("SET token 1 EX 20")
    cluster.kill(*(members := cluster.groups[100]))
    cluster.pass_time(30)
    cluster.restart(*members)
    client.check(("GET token", None))
