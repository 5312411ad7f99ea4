from typing import Any

import pytest
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.errors import BadRequest
from twisted_kv.operations.cluster_status.unjoined_groups import (
    ANNOUNCE_SECONDS,
    EXPIRY_SECONDS,
    SERVERS_MAX,
    UnjoinedAnnouncer,
    UnjoinedGroups,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.transport.protocol import WAITS, WHO_WAITS, Waits


class Machine:
    """State machine of a group."""

    configuration = Configuration()


class Network:
    """Delivers every message to one controller, except those to "down"."""

    def __init__(self, unjoined: UnjoinedGroups) -> None:
        self.unjoined = unjoined
        self.sent: list[str] = []

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        self.sent.append(endpoint)
        if endpoint != "down":
            self.unjoined.handlers[verb](body)


class Env:
    def __init__(self) -> None:
        self.clock = Clock()
        self.unjoined = UnjoinedGroups(self.clock.seconds)
        self.network: Any = Network(self.unjoined)
        self.machine: Any = Machine()
        self.peers = {node: f"tcp:g{node}:1" for node in (1, 2, 3)}

    def announcer(self, gid: int = 101, node: int = 1) -> UnjoinedAnnouncer:
        return UnjoinedAnnouncer(gid, node, self.peers, ("down", "c1"), self.machine, self.network, self.clock)

    def announce(self, gid: int, node: int, endpoint: str = "e") -> None:
        self.unjoined.handlers[WHO_WAITS](WAITS.encode(Waits(gid, node, endpoint)))


@pytest.fixture
def env() -> Env:
    return Env()


def test_a_group_that_was_never_joined_is_in_the_status(env: Env) -> None:
    """Whether it has formed or not; with the endpoints that its members use."""
    announcers = [env.announcer(node=node) for node in (2, 1)]
    assert env.unjoined.status().waiting == {}
    env.clock.advance(ANNOUNCE_SECONDS)
    assert env.unjoined.status().waiting == {101: ["tcp:g1:1", "tcp:g2:1"]}

    for announcer in announcers:
        announcer.close()
    assert env.clock.getDelayedCalls() == []


def test_a_server_that_waits_to_be_added_is_no_unjoined_group(env: Env) -> None:
    """Its group exists; it learns the endpoints of the members, its own included, when it is added."""
    peers, env.peers = env.peers, {}
    announcer = env.announcer()
    env.clock.pump([ANNOUNCE_SECONDS] * 3)
    assert env.network.sent == [] and env.unjoined.status().waiting == {}
    env.peers |= peers
    env.clock.advance(ANNOUNCE_SECONDS)
    assert env.unjoined.status().waiting == {101: ["tcp:g1:1"]}
    announcer.close()


def test_a_group_is_forgotten_when_its_announcements_end(env: Env) -> None:
    announcer = env.announcer()
    env.clock.pump([ANNOUNCE_SECONDS] * 20)
    assert env.unjoined.status().waiting != {}
    announcer.close()
    env.clock.advance(EXPIRY_SECONDS)
    assert env.unjoined.status().waiting != {}
    env.clock.advance(0.1)
    assert env.unjoined.status().waiting == {}


def test_a_joined_group_does_not_announce_itself(env: Env) -> None:
    """It announces itself again when it has left."""
    announcer = env.announcer()
    env.machine.configuration = Configuration(1, (101,), (GroupEntry(101, 1, ("e",)),))
    env.clock.pump([ANNOUNCE_SECONDS] * 3)
    assert env.network.sent == []
    env.machine.configuration = Configuration(2, (0,))
    env.clock.advance(ANNOUNCE_SECONDS)
    assert env.network.sent == ["down", "c1"]
    announcer.close()


def test_the_number_of_servers_is_limited(env: Env) -> None:
    """The least recent server is deleted; a repeated announcement deletes no other one."""
    for node in range(SERVERS_MAX):
        env.announce(1, node, f"e{node}")
    env.announce(1, 7, "again")
    assert len(env.unjoined.status().waiting[1]) == SERVERS_MAX
    env.announce(2, 1)
    status = env.unjoined.status().waiting
    assert len(status[1]) == SERVERS_MAX - 1 and status[2] == ["e"]
    assert "again" in status[1] and "e1" in status[1] and "e0" not in status[1]


@pytest.mark.parametrize("body", [b"nonsense", WAITS.encode(Waits(1, 1, "x" * 900)) + b"x" * 200])
def test_malformed_announcements_are_refused(env: Env, body: bytes) -> None:
    failures: list[Failure] = []
    env.unjoined.handlers[WHO_WAITS](body).addErrback(failures.append)
    assert failures[0].check(BadRequest)
    assert env.unjoined.status().waiting == {}
