"""What a group does with and without the claim of its gid."""

import msgspec
import pytest
from twisted.internet.defer import Deferred

from tests.replica.task_fakes import LAST, PULL, Env, FakeLeader, configuration
from twisted_kv.replica.tasks.reconciler import PAUSE_SECONDS, ClaimState
from twisted_kv.state_machine.commands import Configure, Done
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer
from twisted_kv.state_machine.group.group_state import AppliedConfiguration
from twisted_kv.state_machine.leader_tasks import AskDrop, DropTaken, FollowUsers, NextConfiguration
from twisted_kv.state_machine.members import Members, Recoveries
from twisted_kv.transport.protocol import CTL_CLAIM, CTL_NEXT, CTL_QUERY, SHARD_DROP, SHARD_PULL


@pytest.mark.parametrize("claimed_by", ["other", ""])
def test_a_group_does_not_own_the_shards_of_a_gid_that_another_group_claimed(claimed_by):
    """The first group that claims the gid owns its shards."""
    answer = ConfigurationAnswer("C", configuration(), claimed_by)
    env = Env([NextConfiguration(1)], **{CTL_NEXT: answer, CTL_CLAIM: Done("other")})
    env.reconciler.poke()
    assert env.logged() == [Configure("C", configuration(), False)]


def test_a_group_without_its_claim_stops_if_it_had_it():
    """The group was recovered from another server. This one serves as long as it knows no configuration after that."""
    env = Env([NextConfiguration(2)], **{CTL_NEXT: ConfigurationAnswer("C", configuration(2), "recovered")})
    env.machine.applied = AppliedConfiguration("C", True, configuration(2))
    env.reconciler.poke()
    assert env.logged() == []
    assert "was recovered without this server" in str(env.refusals[0])


def test_a_recovered_group_waits_for_the_claim():
    """Else it would hand over its shards to itself."""
    answer = ConfigurationAnswer("C", configuration(2), "before")
    env = Env([NextConfiguration(2)], **{CTL_NEXT: answer})
    env.machine.applied = AppliedConfiguration("C", True, configuration(2))
    env.machine.recoveries = Recoveries(identity="me", former_identities=("oldest", "before"))
    env.reconciler.poke()
    assert env.logged() == env.refusals == []
    env.client.answers[CTL_NEXT] = msgspec.structs.replace(answer, claimed_by="me")
    env.clock.advance(PAUSE_SECONDS)
    env.reconciler.poke()
    assert env.logged() == [Configure("C", configuration(2), True)]


@pytest.mark.parametrize(("newest", "is_outdated"), [(2, False), (3, True)])
def test_a_recovered_group_serves_nothing_by_outdated_configurations(newest, is_outdated):
    """Others have taken over shards since, and have served them."""
    answers = {CTL_NEXT: ConfigurationAnswer("C", configuration(2), "me")}
    answers[CTL_QUERY] = ConfigurationAnswer("C", configuration(newest), "me")
    env = Env([NextConfiguration(2)], **answers)
    env.machine.needs_claim = True
    env.reconciler.poke()
    assert env.logged() == [Configure("C", configuration(2), True, is_outdated)]


def test_whether_a_group_was_recovered_is_decided_after_the_log_is_applied():
    """The recovery is its last entry. Until then the recovered server would take itself for a lost one."""
    answer = ConfigurationAnswer("C", configuration(2), "before")
    env = Env([NextConfiguration(2)], **{CTL_NEXT: answer})
    env.machine.applied = AppliedConfiguration("C", True, configuration(2))
    env.replica.all_applied = Deferred()
    env.reconciler.poke()
    assert env.logged() == env.refusals == []
    env.machine.recoveries = Recoveries(identity="me", former_identities=("before",))
    env.replica.all_applied.callback(())
    assert env.logged() == env.refusals == []


def claims_of(claimed_by):
    """Return answers of a controller for a configuration that contains group 7 and is claimed by this group."""
    return {CTL_QUERY: ConfigurationAnswer("C", configuration(2), claimed_by)}


@pytest.mark.parametrize("task", [PULL, AskDrop(3, 4, ShardOwner(9, 1, 4), ("g",)), DropTaken(())])
def test_a_recovered_group_asks_others_for_nothing_without_the_claim(task):
    """It may lack writes, and the servers that have them may come back."""
    env = Env([task], **claims_of("before"), **{SHARD_PULL: LAST, SHARD_DROP: Done(True)})
    env.machine.recoveries, env.machine.needs_claim = Recoveries(identity="me", former_identities=("before",)), True
    env.restart()
    env.reconciler.poke()
    assert env.logged() == [] and {verb for _, verb, _ in env.client.requests} == {CTL_QUERY}
    env.client.answers |= claims_of("me")
    env.clock.advance(PAUSE_SECONDS)
    env.reconciler.poke()
    assert env.group.claim is ClaimState.CONFIRMED
    assert len(env.logged()) == (not isinstance(task, DropTaken))


@pytest.mark.parametrize(("claimed_by", "stops"), [("recovered", True), ("me", False), ("", False)])
def test_a_group_that_waits_for_a_shard_learns_that_it_was_recovered(claimed_by, stops):
    """It applies no configuration meanwhile."""
    env = Env([FollowUsers(0)], **claims_of(claimed_by), **{CTL_NEXT: ConfigurationAnswer("C", configuration(2), "")})
    env.machine.applied = AppliedConfiguration("C", True, configuration(2))
    env.reconciler.poke()
    assert len(env.refusals) == stops


def test_the_claim_of_each_membership_counts():
    """The group has left and joined again. Only its first membership is still claimed by the former group."""
    newest = Configuration(5, members=(GroupEntry(7, 5, ("e",)),), former=(GroupEntry(7, 2, ("e",)),))

    def answer(_, body):
        num = CONFIGURATION_QUERIES.decode(body).num
        return ConfigurationAnswer("C", newest if num in (-1, 5) else configuration(2), "before" if num == 2 else "me")

    env = Env([PULL], **{CTL_QUERY: answer, SHARD_PULL: LAST})
    env.machine.recoveries, env.machine.needs_claim = Recoveries(identity="me", former_identities=("before",)), True
    env.restart()
    env.reconciler.poke()
    assert env.group.claim is ClaimState.MISSING and env.logged() == []


def test_a_new_leader_asks_for_the_claim_first():
    """The next configuration may come much later, and this group may have been recovered without its servers."""
    env = Env([NextConfiguration(3)], **claims_of("recovered"), **{CTL_NEXT: Deferred()})
    env.machine.applied = AppliedConfiguration("C", True, configuration(2))
    env.restart()
    env.reconciler.poke()
    assert len(env.refusals) == 1


def test_a_recovered_group_waits_if_another_recovered_one_has_the_claim():
    """An administrator can still give it to this one."""
    env = Env([NextConfiguration(3)], **claims_of("recovered"))
    env.machine.applied, env.machine.needs_claim = AppliedConfiguration("C", True, configuration(2)), True
    env.machine.recoveries = Recoveries(identity="me")
    env.restart()
    env.reconciler.poke()
    assert env.logged() == env.refusals == [] and env.group.claim is ClaimState.MISSING


def test_the_record_shows_a_recovery_before_the_log_is_applied():
    env, leader = Env([]), FakeLeader()
    env.restart()
    assert env.group.claim is ClaimState.ASSUMED
    leader.members = Members(identity="me", former_identities=("before",))
    env.use(leader)
    env.restart()
    assert env.group.claim is ClaimState.MISSING
    env.machine.claimed_identity = "me"
    assert env.group.claim is ClaimState.ASSUMED


@pytest.mark.parametrize(
    ("mine", "is_recovered", "is_confirmed", "shown"),
    [
        (True, False, False, {}),
        (False, False, True, {"other_group_joined": True}),
        (True, True, False, {"other_group_joined": True}),
        (True, True, True, {"recovering": True}),
    ],
)
def test_status_says_why_a_group_serves_nothing(mine, is_recovered, is_confirmed, shown):
    """As after the loss of all disks, or after a recovery."""
    env = Env([])
    env.machine.applied, env.machine.needs_claim = AppliedConfiguration("C", mine, configuration(2)), is_recovered
    env.machine.recoveries = Recoveries(identity="me" * is_recovered)
    if not is_confirmed:
        env.restart()
    assert env.group.status(0.0).set_fields() == shown
