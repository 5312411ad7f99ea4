"""The old owners of moving shards are found at other addresses."""

import pytest

from tests.replica.task_fakes import INSTALL, LAST, PULL, Env, chunk_at, old_owner_at
from twisted_kv.errors import BadRequest, Unavailable
from twisted_kv.replica.tasks.reconciler import PAUSE_SECONDS
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import (
    CONFIGURATION_QUERIES,
    ConfigurationAnswer,
)
from twisted_kv.state_machine.leader_tasks import AskDrop
from twisted_kv.state_machine.move_commands import Dropped, PullAnswer
from twisted_kv.transport.protocol import CTL_QUERY, SHARD_DROP, SHARD_PULL

ASK_DROP = AskDrop(3, 4, ShardOwner(9, 1, 4), ("g",))
REFUSED = BadRequest("this is a server of group 7, not of group 9")


@pytest.mark.parametrize(
    ("task", "answer", "seconds"),
    [
        (PULL, REFUSED, 0.0),
        (PULL, PullAnswer("gone"), 3.0),
        (PULL, PullAnswer("wait"), 3.0),
        (ASK_DROP, REFUSED, 0.0),
        (ASK_DROP, Done(False), 3.0),
    ],
)
def test_the_old_owner_is_found_after_a_wrong_readdress_is_corrected(task, answer, seconds):
    """The servers at the wrong address refuse, or have no shard; the newest configuration has the right one."""

    def by_endpoint(expected):
        return lambda endpoints, _: expected if endpoints == ("moved",) else answer

    env = Env(
        [task], **{SHARD_PULL: by_endpoint(LAST), SHARD_DROP: by_endpoint(Done(True)), CTL_QUERY: old_owner_at("g")}
    )
    env.reconciler.start()
    env.clock.pump([0.1] * 30)
    assert env.logged() == [], "an answer of another group was accepted"
    env.client.answers[CTL_QUERY] = old_owner_at("moved")
    env.clock.pump([0.1] * round(2 + 10 * seconds))
    assert env.logged()[:1] == [INSTALL if task == PULL else Dropped(3, 4)]


def rejoined_group(old_claim, new_claim, member, former=()):
    """Return answers of a controller for which group 9 has joined again, and of group 9 at endpoint "moved"."""

    def configurations(_, body):
        is_old = CONFIGURATION_QUERIES.decode(body).num == 1
        members = (GroupEntry(9, 1, ("g",)),) if is_old else (member,)
        return ConfigurationAnswer(
            "C",
            Configuration(1 if is_old else 8, members=members, former=former),
            old_claim if is_old else new_claim,
        )

    def at_new_endpoint(answer):
        return lambda endpoints, _: answer if endpoints == ("moved",) else Unavailable("no listener")

    return {
        CTL_QUERY: configurations,
        SHARD_PULL: at_new_endpoint(LAST),
        SHARD_DROP: at_new_endpoint(Done(True)),
    }


@pytest.mark.parametrize("former", [(), (GroupEntry(9, 1, ("g",)),)], ids=["forgotten", "listed"])
@pytest.mark.parametrize("new_claim", ["nine", ""])
def test_an_old_owner_that_joined_again_with_new_endpoints_is_found(new_claim, former):
    """Scenario 34: its old entry is outdated or missing; the new one has the same gid and claim."""
    for task, logged in ((PULL, INSTALL), (AskDrop(3, 4, ShardOwner(9, 1, 4), ("g",)), Dropped(3, 4))):
        env = Env([task], **rejoined_group("nine", new_claim, GroupEntry(9, 8, ("moved",)), former))
        env.reconciler.poke()
        assert env.logged() == [logged]


@pytest.mark.parametrize(
    ("new_claim", "member"),
    [
        ("other", GroupEntry(9, 8, ("moved",))),
        ("nine", GroupEntry(10, 8, ("moved",))),
        ("nine", GroupEntry(9, 8, ("g",))),
    ],
)
def test_another_group_with_the_same_gid_is_not_queried(new_claim, member):
    """Scenario 34."""
    for task in (PULL, AskDrop(3, 4, ShardOwner(9, 1, 4), ("g",))):
        env = Env([task], **rejoined_group("nine", new_claim, member))
        env.reconciler.poke()
        assert env.logged() == []
        assert {endpoints for endpoints, verb, _ in env.client.requests if verb != CTL_QUERY} == {("g",)}


def test_the_new_endpoints_of_the_old_owner_are_found_only_once():
    """If a replaced server leads, each chunk would otherwise be requested in vain first, which takes a second."""
    answers = [chunk_at("l"), chunk_at("m"), Unavailable("no leader"), chunk_at("n"), LAST]
    others = rejoined_group("nine", "nine", GroupEntry(9, 1, ("moved",)))
    others[SHARD_PULL] = lambda endpoints, _: answers.pop(0) if endpoints == ("moved",) else Unavailable("no leader")
    env = Env([PULL], **others)
    env.reconciler.poke()
    asked = [endpoints for endpoints, verb, _ in env.client.requests if verb == SHARD_PULL]
    assert asked == [("g",), ("moved",), ("moved",), ("moved",)]
    env.clock.advance(PAUSE_SECONDS)
    env.reconciler.poke()
    asked = [endpoints for endpoints, verb, _ in env.client.requests if verb == SHARD_PULL]
    assert asked[4:] == [("g",), ("moved",), ("moved",)], "after a failure it begins with those of the configuration"
    assert env.logged()[-1].last
