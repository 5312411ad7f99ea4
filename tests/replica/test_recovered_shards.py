"""Shards that moved while the directory was off from which a group was recovered."""

import msgspec
import pytest

from tests.replica.task_fakes import INSTALL, LAST, PULL, Env, configuration, old_owner_at
from twisted_kv.errors import Unavailable
from twisted_kv.replica.tasks.reconciler import PAUSE_SECONDS
from twisted_kv.replica.tasks.recovered_shards import LOST_SHARD_SECONDS, TAKEN_SECONDS
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer
from twisted_kv.state_machine.group.group_state import AppliedConfiguration
from twisted_kv.state_machine.leader_tasks import DropTaken, TakenCopy
from twisted_kv.state_machine.members import Recoveries
from twisted_kv.state_machine.move_commands import Drop, Freeze, PullAnswer
from twisted_kv.state_machine.rows import Batch
from twisted_kv.state_machine.runs import decode_run, encode_batch
from twisted_kv.state_machine.session_rows import COUNTERS
from twisted_kv.state_machine.sessions import COUNTER_ROW
from twisted_kv.state_machine.shards.shard import SESSION_SPACE, Shard
from twisted_kv.transport.protocol import CTL_QUERY, SHARD_PULL

GONE = PullAnswer("gone", identity="nine")
OTHER_GONE = PullAnswer("gone", identity="another group 9")


@pytest.mark.parametrize("older", [0, 4])
def test_a_recovered_group_gives_up_a_shard_that_only_the_lost_servers_had(older, logged_lines):
    """After a minute, in which a wrong address of the old owner can be corrected. Then its own older copy is used."""
    env = Env([PULL], **{SHARD_PULL: GONE, CTL_QUERY: old_owner_at("g")})
    env.machine.recoveries = Recoveries(identity="me", former_identities=("before",))
    env.machine.older, env.machine.answer = older, LAST
    env.reconciler.start()
    env.clock.pump([0.5] * round(2 * LOST_SHARD_SECONDS))
    assert env.logged() == []
    env.clock.pump([0.5] * 4)
    counters = Batch(3, 5, SESSION_SPACE, {COUNTER_ROW: COUNTERS.encode((6 << 40, 6 << 40))})
    revision = Batch(3, 5, "revision", {"current": str(6 << 40)})
    expected = msgspec.structs.replace(INSTALL, runs=(*encode_batch(counters, 0), *encode_batch(revision, 0)))
    assert env.logged()[0] == (
        expected if older else msgspec.structs.replace(expected, cursor=PULL.cursor, total_bytes=0)
    )
    assert [query.num for query in env.machine.queries[:1]] == [older] * bool(older)
    assert len(logged_lines) == 2


@pytest.mark.parametrize("needs_claim", [True, False])
def test_a_recovered_group_waits_once_for_all_lost_shards_before_it_serves(needs_claim):
    """Each belongs to another configuration, and the group serves nothing until it knows the newest one."""
    env = Env([PULL], **{SHARD_PULL: GONE, CTL_QUERY: old_owner_at("g")})
    env.machine.recoveries = Recoveries(identity="me", former_identities=("before",))
    env.machine.older, env.machine.needs_claim = 0, needs_claim
    env.reconciler.start()
    env.clock.pump([0.5] * round(4 + 2 * LOST_SHARD_SECONDS))
    env.tasks[:] = [msgspec.structs.replace(PULL, num=6)]
    env.clock.pump([0.5] * 8)
    assert {command.num for command in env.logged()} == ({5, 6} if needs_claim else {5})


def test_a_shard_that_was_found_again_is_not_given_up():
    """The first answer came from a wrong address, which was corrected; so may a later one."""
    env = Env([PULL], **{SHARD_PULL: GONE, CTL_QUERY: old_owner_at("g")})
    env.machine.recoveries = Recoveries(identity="me", former_identities=("before",))
    env.machine.older = 0
    env.reconciler.start()
    for state in ("gone", "wait", "gone"):
        env.client.answers[SHARD_PULL] = PullAnswer(state, identity="nine")
        env.clock.pump([0.5] * round(1.5 * LOST_SHARD_SECONDS))
        assert env.group.status(env.clock.seconds()).gone == ([3] if state == "gone" else [])
    assert env.logged() == []


def test_a_shard_is_not_given_up_if_another_group_with_the_gid_lacks_it():
    """The old owner was started with empty directories by mistake; its own ones have the shard."""
    env = Env([PULL], **{SHARD_PULL: OTHER_GONE, CTL_QUERY: old_owner_at("g")})
    env.machine.recoveries = Recoveries(identity="me", former_identities=("before",))
    env.machine.older = 0
    env.reconciler.start()
    env.clock.pump([0.5] * round(4 * LOST_SHARD_SECONDS))
    assert env.logged() == [] and env.group.status(env.clock.seconds()).gone == [3]


def test_a_shard_that_was_given_up_has_new_sessions():
    """Clients may still use sessions that the lost servers opened, or retry writes that these servers executed."""
    env = Env([PULL], **{SHARD_PULL: GONE, CTL_QUERY: old_owner_at("g")})
    env.machine.recoveries = Recoveries(identity="me", former_identities=("before",))
    older = Shard()
    older.sessions.open(b"client")
    batch = Batch(3, 4, SESSION_SPACE, dict(older.sessions.rows()))
    env.machine.older, env.machine.answer = 4, msgspec.structs.replace(LAST, runs=tuple(encode_batch(batch, 0)))
    env.reconciler.start()
    env.clock.pump([0.5] * round(2 * LOST_SHARD_SECONDS + 4))
    copy = Shard()
    copy.install(map(decode_run, env.logged()[0].runs))
    copy.finish_install()
    assert len(copy.sessions) == 0
    assert copy.sessions.open(b"client") > 6 << 40


TAKEN = DropTaken((TakenCopy(3, 4, ShardOwner(9, 1, 5)),))
DELETION = [Freeze(3, 4, destination=ShardOwner(9, 1, 5)), Drop(3, 4, 7, 9, "")]


def destination_in(num):
    """Return the answer of a controller whose newest configuration has this number, and lists group 9."""
    return ConfigurationAnswer("C", Configuration(num, members=(GroupEntry(9, 8, ("g",)),)), "nine")


@pytest.mark.parametrize(
    ("answer", "is_deleted"),
    [
        (PullAnswer("wait"), False),
        (PullAnswer("wait", last=True), True),
        (GONE, True),
        (OTHER_GONE, False),
        (PullAnswer("ahead"), True),
        (ErrorOutcome("NotAuthorized", "it is for another group"), True),
        (Unavailable("no leader"), False),
    ],
)
def test_a_copy_that_another_group_has_received_is_deleted(answer, is_deleted):
    """The lost servers have deleted it, so nobody asks for that again."""
    env = Env([TAKEN], **{SHARD_PULL: answer, CTL_QUERY: destination_in(0)})
    env.machine.may_be_lost = lambda num: True
    env.reconciler.poke()
    assert env.logged() == DELETION * is_deleted


def test_copies_are_kept_until_the_newest_configuration_is_applied():
    """The shard may come back, and turn out to be lost: then the older copy is all that is left."""
    env = Env([TAKEN], **{SHARD_PULL: GONE, CTL_QUERY: destination_in(1)})
    env.machine.may_be_lost = lambda num: True
    env.reconciler.poke()
    assert env.logged() == []
    env.machine.applied = AppliedConfiguration("C", True, configuration(1))
    env.clock.pump([TAKEN_SECONDS, PAUSE_SECONDS])
    env.reconciler.poke()
    assert env.logged() == DELETION


def test_new_servers_with_the_gid_are_not_believed():
    """They never had the shard, and say that it is gone."""

    def answer(_, body):
        claimed_by = "nine" if CONFIGURATION_QUERIES.decode(body).num == 1 else "other"
        return ConfigurationAnswer("C", Configuration(members=(GroupEntry(9, 8, ("g",)),)), claimed_by)

    env = Env([TAKEN], **{SHARD_PULL: PullAnswer("gone", identity="other"), CTL_QUERY: answer})
    env.machine.may_be_lost = lambda num: True
    env.reconciler.poke()
    assert env.logged() == []
