"""Background tasks of a group's leader: configurations, users and moving shards."""

from itertools import pairwise

import msgspec
import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater

from tests.replica.task_fakes import INSTALL, LAST, PULL, Env, FakeLeader, chunk_at, configuration, old_owner_at
from twisted_kv.errors import Unavailable
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.replica.tasks.reconciler import PAUSE_SECONDS, TASKS_AT_ONCE
from twisted_kv.replica.tasks.recovered_shards import NO_ROWS
from twisted_kv.state_machine.claims import GroupVoters
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptControllers,
    AdoptUsers,
    Configure,
    Done,
    ErrorOutcome,
    Open,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import (
    CONFIGURATION_QUERIES,
    CONTROLLER_COMMANDS,
    Claim,
    ConfigurationAnswer,
    QueryConfiguration,
)
from twisted_kv.state_machine.group.group_state import AppliedConfiguration, Controllers
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import AskDrop, FollowUsers, HandOver, NextConfiguration
from twisted_kv.state_machine.members import formed_members
from twisted_kv.state_machine.move_commands import PULLS, Drop, Dropped, Freeze, PullAnswer, PullRows
from twisted_kv.state_machine.rows import Batch, Cursor
from twisted_kv.state_machine.runs import encode_batch
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport.protocol import CTL_CLAIM, CTL_NEXT, CTL_QUERY, SHARD_DROP, SHARD_PULL


def test_next_configuration_is_claimed_and_logged():
    """The gid is claimed first."""
    answer = ConfigurationAnswer("C", configuration(), "")
    env = Env([NextConfiguration(1)], **{CTL_NEXT: answer, CTL_CLAIM: Done("me")})
    env.reconciler.poke()
    assert env.logged() == [Configure("C", configuration(), True)]
    assert CONTROLLER_COMMANDS.decode(env.client.requests[1][2]) == Claim(7, 1, "me", "C")


def test_configurations_are_not_skipped():
    env = Env([NextConfiguration(2)], **{CTL_NEXT: ConfigurationAnswer("C", configuration(1), "me")})
    env.reconciler.poke()
    assert env.logged() == []


@pytest.mark.parametrize("newest", [1, 2])
def test_a_recovered_group_serves_only_by_the_newest_configuration(newest):
    answers = {CTL_NEXT: configuration(), CTL_QUERY: configuration(newest)}
    env = Env([NextConfiguration(1)], **{verb: ConfigurationAnswer("C", each, "me") for verb, each in answers.items()})
    env.client.answers[CTL_CLAIM] = Done("me")
    env.machine.needs_claim = True
    env.reconciler.poke()
    assert env.logged() == [Configure("C", configuration(), True, is_outdated=newest > 1)]


def test_a_configuration_that_contradicts_an_earlier_one_is_shown():
    """The controllers were restored from an old copy. ``status`` reports it until they agree again."""
    env = Env([NextConfiguration(1)], **{CTL_NEXT: ConfigurationAnswer("C", configuration(), "me")})
    env.replica.submit = lambda command: succeed(ErrorOutcome("BadRequest", "this configuration contradicts"))
    env.reconciler.poke()
    assert env.group.status(0.0).set_fields() == {"contradicted": True}
    env.replica.submit = lambda command: succeed(Done(True))
    env.clock.advance(PAUSE_SECONDS)
    env.reconciler.poke()
    assert env.group.status(0.0).set_fields() == {}


@pytest.mark.parametrize("newest", [1, 2])
def test_no_configuration_is_applied_after_one_that_the_controllers_have_lost(newest, logged_lines):
    """They were set back, and have made another one with its number. A group deleted the only copy of a shard."""
    applied = Configuration(1, (7,), (GroupEntry(7, 1, ("e",)),))
    history = {num: Configuration(num, (9,), (GroupEntry(7, 1, ("f",)),)) for num in range(1, newest + 1)}

    def answer(_, body):
        return ConfigurationAnswer("C", history[min(newest, CONFIGURATION_QUERIES.decode(body).num)], "me")

    env = Env([NextConfiguration(2)], **{CTL_NEXT: answer, CTL_QUERY: answer})
    env.machine.applied = AppliedConfiguration("C", True, applied)
    env.reconciler.start()
    env.clock.pump([PAUSE_SECONDS] * 4)
    assert env.logged() == [] and env.group.status(env.clock.seconds()).set_fields() == {"contradicted": True}
    assert len(logged_lines) == 1
    history[1] = msgspec.structs.replace(history[1], shards=(7,))  # other endpoints do no harm
    env.clock.pump([PAUSE_SECONDS] * 4)
    assert env.group.status(env.clock.seconds()).set_fields() == {} and bool(env.logged()) is (newest == 2)


USERS = Users(4, (User("bob"),))


def test_newer_users_are_logged_before_the_configuration():
    answer = ConfigurationAnswer("C", configuration(), "me", USERS)
    env = Env([NextConfiguration(1, 3)], **{CTL_NEXT: answer})
    env.cluster = "C"
    env.reconciler.poke()
    assert env.logged() == [AdoptUsers("C", USERS), Configure("C", configuration(), True)]
    assert CONFIGURATION_QUERIES.decode(env.client.requests[0][2]) == QueryConfiguration(
        1, 7, 3, "C", controllers=0, identity="me", leader=("b", 1)
    )


def test_users_are_updated_while_a_shard_moves():
    """The next configuration has to wait, but a removed right must be effective at once."""
    answer = ConfigurationAnswer("C", configuration(9), "me", USERS)
    env = Env([FollowUsers(3)], **{CTL_NEXT: answer, CTL_QUERY: answer})
    env.reconciler.poke()
    assert env.logged() == [AdoptUsers("C", USERS)]
    (query,) = [CONFIGURATION_QUERIES.decode(body) for _, verb, body in env.client.requests if verb == CTL_NEXT]
    assert query.users == 3
    assert query.num > 10**15, "only a change of users ends the long poll"


def test_changed_controllers_are_logged():
    """So all servers of the group know them, also after a restart, whatever their options say."""
    answer = ConfigurationAnswer("C", configuration(), "me", None, ("c4", "c5"), 2)
    env = Env([NextConfiguration(1)], **{CTL_NEXT: answer})
    env.reconciler.poke()
    assert env.logged() == [AdoptControllers("C", 2, ("c4", "c5")), Configure("C", configuration(), True)]


def test_changed_voters_are_reported_to_the_controllers():
    """When they ask for them. So they can refuse a group that was recovered from an older directory."""
    answer = ConfigurationAnswer("C", configuration(), "me", lacks_voters=True, recoveries=2)
    env = Env([NextConfiguration(1)], **{CTL_NEXT: answer, CTL_CLAIM: Done("me")})
    env.replica.members = formed_members({1: "a", 2: "b", 3: "c"}, {2: "e2"}, "me").without(1)
    env.reconciler.poke()
    query, report = [body for _, _, body in env.client.requests]
    assert CONFIGURATION_QUERIES.decode(query).epoch == 1
    voters = GroupVoters(1, ((2, "e2"), (3, "")), recoveries=2)
    assert CONTROLLER_COMMANDS.decode(report) == Claim(7, 1, "me", "C", voters, (1, 5))
    assert env.logged() == [Configure("C", configuration(), True)]


def test_a_deposed_leader_reports_no_voters():
    """Recovered controllers would conclude that its epoch has not ended."""
    answer = ConfigurationAnswer("C", configuration(), "me", lacks_voters=True, recoveries=1)
    env = Env([NextConfiguration(1)], **{CTL_NEXT: answer})
    env.replica.read = lambda query: setattr(env.replica, "is_leader", False) or succeed(())
    env.reconciler.poke()
    assert [verb for _, verb, _ in env.client.requests] == [CTL_NEXT]


def test_known_controllers_are_not_logged():
    answer = ConfigurationAnswer("C", configuration(), "me", None, ("c4", "c5"), 2)
    env = Env([NextConfiguration(1)], **{CTL_NEXT: answer})
    env.machine.controllers = Controllers(2, ("c4", "c5"))
    env.reconciler.poke()
    assert env.logged() == [Configure("C", configuration(), True)]


def test_a_received_chunk_is_logged():
    env = Env([PULL], **{SHARD_PULL: LAST})
    env.reconciler.poke()
    assert env.logged() == [INSTALL]


class CopyingLeader(FakeLeader):
    """A fake leader whose state contains the next task as soon as a chunk is logged."""

    def __init__(self, env):
        super().__init__()
        self._env = env
        self.logging = []

    def submit(self, command, caller=None):
        self.submitted.append(command)
        self.logging.append(Deferred())
        return self.logging[-1]

    def log_chunk(self):
        """Apply the oldest command."""
        install = GROUP_COMMANDS.decode(self.submitted[-len(self.logging)])
        facts = {"chunk": install.chunk + 1, "cursor": install.cursor, "freeze": install.caught_up}
        self._env.tasks = [] if install.last else [msgspec.structs.replace(PULL, **facts)]
        self.logging.pop(0).callback(Done(True))
        self._env.reconciler.poke()


def copying(*answers):
    """Return an environment that copies a shard, whose source gives these answers, and then none."""
    waiting = [*answers, *[Deferred() for _ in range(9)]]
    env = Env([PULL], **{SHARD_PULL: lambda *_: waiting.pop(0)})
    env.use(CopyingLeader(env))
    env.reconciler.poke()
    return env


def requested(env):
    """Return the last key and the freeze of each request."""
    requests = [PULLS.decode(body) for _, _, body in env.client.requests]
    return [(request.cursor.after[1], request.freeze) for request in requests]


def test_the_next_chunk_is_requested_while_one_is_logged():
    env = copying(chunk_at("l"), chunk_at("m"), chunk_at("n", caught_up=True), LAST)
    seen = []
    while env.replica.logging:
        seen.append((len(env.replica.logging), requested(env)[-1]))
        env.replica.log_chunk()
    assert seen == [(1, ("l", False)), (1, ("m", False)), (1, ("m", False)), (1, ("n", True))]
    assert [install.chunk for install in env.logged()] == [2, 3, 4, 5]


def test_a_copy_continues_where_the_state_says():
    """Another leader has logged a chunk of the same number that ends elsewhere, so the next one would leave a gap."""
    answer = Deferred()
    env = copying(chunk_at("l"), answer)
    env.tasks = [msgspec.structs.replace(PULL, chunk=9, cursor=Cursor(("key", "x"), False, 0))]
    env.replica.logging[0].callback(Done(False))
    answer.callback(chunk_at("m"))
    env.reconciler.poke()
    assert requested(env) == [("k", False), ("l", False), ("x", False)]
    assert len(env.logged()) == 1


def test_the_freeze_is_requested_when_changes_come_too_fast():
    answer = Deferred()
    env = copying(chunk_at("l"), answer)
    env.tasks = [msgspec.structs.replace(PULL, chunk=4, cursor=Cursor(("key", "m"), True, 0), freeze=True)]
    env.replica.logging[0].callback(Done(True))
    answer.callback(chunk_at("m"))
    env.reconciler.poke()
    assert requested(env)[-1] == ("m", True)


def test_damaged_runs_are_not_logged():
    [run] = encode_batch(Batch(3, 4, "key", {"l": "v"}), 0)
    env = copying(chunk_at("l", runs=(msgspec.structs.replace(run, rows=b'{"l":"w"}'),)), chunk_at("l", runs=(run,)))
    assert env.replica.submitted == []
    env.clock.advance(PAUSE_SECONDS)
    env.reconciler.poke()
    assert [install.runs for install in env.logged()] == [(run,)]


def test_shard_transfers_are_counted_and_their_pause_is_measured():
    """The pause lasts from the request that froze the shard until the last chunk is logged."""
    rows = PullAnswer("rows", (), LAST.cursor, False, False, 10)
    answers = [Deferred(), Deferred()]
    env = copying(chunk_at("l", caught_up=True), *answers)
    env.replica.log_chunk()
    assert (env.counts.shards_received, sum(env.counts.move_pauses.counts)) == (0, 0)
    env.clock.advance(0.5)
    answers[0].callback(rows)
    env.replica.log_chunk()
    env.clock.advance(0.25)
    answers[1].callback(LAST)
    env.replica.log_chunk()
    assert (env.counts.shards_received, env.counts.move_pauses.sum) == (1, 0.75)
    assert env.counts.shard_bytes_received == sum(len(command) for command in env.replica.submitted)
    assert len(env.replica.submitted) == 3


def test_a_pull_request_names_the_other_group():
    env = Env([PULL], **{SHARD_PULL: LAST})
    env.reconciler.poke()
    request = PULLS.decode(env.client.requests[0][2])
    assert (request.gid, request.destination) == (PULL.source.gid, 7)


@pytest.mark.parametrize("state", ["wait", "gone"])
def test_a_pull_is_retried(state, logged_lines):
    env = Env([PULL], **{SHARD_PULL: PullAnswer(state), CTL_QUERY: old_owner_at("g")})
    env.reconciler.start()
    env.clock.pump([0.05] * 50)
    assert env.logged() == []
    verbs = [verb for _, verb, _ in env.client.requests]
    assert 8 <= verbs.count(SHARD_PULL) <= 30
    # A missing shard needs the newest configuration each time, which may have canceled the move.
    assert state == "gone" or 1 <= verbs.count(CTL_QUERY) <= 8, "the controllers are not queried each time"
    assert logged_lines == ["Shard {shard} is gone from group {gid}"] * (state == "gone"), "logged once"


def test_a_shard_is_not_missing_if_a_later_configuration_cancels_its_move(logged_lines):
    env = Env([PULL], **{SHARD_PULL: PullAnswer("gone"), CTL_QUERY: old_owner_at("g")})
    env.machine.configuration = msgspec.structs.replace(env.machine.configuration, num=6)
    env.reconciler.poke()
    assert logged_lines == []
    env.machine.configuration = msgspec.structs.replace(env.machine.configuration, num=8)
    env.clock.advance(1.0)
    env.reconciler.poke()
    assert logged_lines == ["Shard {shard} is gone from group {gid}"]


def test_a_missing_shard_is_logged_only_after_the_log_is_applied(logged_lines):
    """Until then a new leader may pull a shard that the group already has (found by a chaos test)."""
    env = Env([PULL], **{SHARD_PULL: PullAnswer("gone"), CTL_QUERY: old_owner_at("g")})
    env.replica.all_applied = Deferred()
    env.reconciler.poke()
    env.tasks.clear()
    env.reconciler.poke()
    assert logged_lines == []
    env.tasks.append(PULL)
    env.replica.all_applied = succeed(())
    env.clock.advance(1.0)
    env.reconciler.poke()
    assert logged_lines == ["Shard {shard} is gone from group {gid}"]


def test_a_drop_is_retried_until_the_old_owner_confirms():
    """Scenario 30."""
    task = AskDrop(3, 4, ShardOwner(9, 1, 4), ("g",))
    env = Env([task], **{SHARD_DROP: Done(False), CTL_QUERY: old_owner_at("g")})
    env.reconciler.poke()
    assert env.logged() == []
    env.client.answers[SHARD_DROP] = Done(True)
    env.clock.advance(1)
    env.reconciler.poke()
    assert env.logged() == [Dropped(3, 4)]
    assert GROUP_COMMANDS.decode(env.client.requests[0][2]) == Drop(3, 4, 9, 7), "with the gids of both groups"


def handing_over(tasks, newest=2):
    """Return the tasks of a group that has applied configuration 1."""
    env = Env(tasks, **{CTL_QUERY: ConfigurationAnswer("", configuration(newest), "")})
    env.machine.configuration = configuration(1)
    return env


@pytest.mark.parametrize(
    "answer", [ConfigurationAnswer("", configuration(1), ""), Unavailable("no controller answers")]
)
def test_shards_are_served_for_a_silent_new_owner_until_a_later_configuration_waits(answer):
    env = handing_over([HandOver(3, 4, ShardOwner(9, 1, 5))])
    later, env.client.answers[CTL_QUERY] = env.client.answers[CTL_QUERY], answer
    env.reconciler.poke()
    env.clock.pump([1] * 60)
    assert env.logged() == []
    env.client.answers[CTL_QUERY] = later
    env.clock.advance(1)
    assert env.logged() == [Freeze(3, 4, destination=ShardOwner(9, 1, 5))]


def test_shards_are_frozen_when_their_new_owner_sends_no_request():
    """All at once, so that the next configuration need not wait longer for many of them."""
    env = handing_over(
        [HandOver(shard, 4, ShardOwner(gid, 1, 5)) for shard in range(4 * TASKS_AT_ONCE) for gid in (8, 9)]
    )
    env.reconciler.poke()
    env.clock.advance(MEMBER_SETTINGS.new_owner_seconds - 0.1)
    assert env.logged() == []
    env.asked_at[8] = env.clock.seconds()
    env.clock.advance(0.2)
    assert env.logged() == [Freeze(shard, 4, destination=ShardOwner(9, 1, 5)) for shard in range(4 * TASKS_AT_ONCE)]


def test_many_silent_new_owners_do_not_delay_a_pull():
    env = handing_over([*[HandOver(gid, 4, ShardOwner(gid, 1, 5)) for gid in range(20, 20 + TASKS_AT_ONCE)], PULL])
    env.client.answers[SHARD_PULL] = LAST
    env.reconciler.poke()
    assert env.logged() == [INSTALL]


def test_a_shard_is_not_frozen_while_its_new_owner_copies_it():
    """It is served until the new owner requests the freeze, or stops sending requests."""
    env = handing_over([HandOver(3, 4, ShardOwner(9, 1, 5))])
    env.reconciler.poke()
    for _ in range(5):
        env.clock.advance(MEMBER_SETTINGS.new_owner_seconds - 0.1)
        env.asked_at[9] = env.clock.seconds()
    assert env.logged() == []
    env.clock.advance(MEMBER_SETTINGS.new_owner_seconds)
    assert env.logged() == [Freeze(3, 4, destination=ShardOwner(9, 1, 5))]
    assert env.asked_at == {}


@pytest.mark.slow
def test_old_owners_get_requests_for_shards_that_wait_for_others_to_be_copied():
    """Otherwise they would take the new owner for silent, and freeze these shards long before they are copied."""

    announced = []

    def send_rows(endpoints, body):
        request = PULLS.decode(body)
        if endpoints == ("other",):
            announced.append((env.clock.seconds(), request.shard, request.freeze))
        return deferLater(env.clock, 0.5, lambda: PullAnswer("ahead", (), request.cursor))

    large = [msgspec.structs.replace(PULL, shard=shard) for shard in range(TASKS_AT_ONCE)]
    waiting = msgspec.structs.replace(PULL, shard=100, source=ShardOwner(8, 1, 4), endpoints=("other",))
    env = Env([*large, waiting], **{SHARD_PULL: send_rows})
    env.reconciler.start()
    env.clock.pump([0.5] * 60)
    env.reconciler.stop()
    times = [0.0, *[time for time, *_ in announced], 30.0]
    assert max(later - time for time, later in pairwise(times)) < MEMBER_SETTINGS.new_owner_seconds
    assert {(shard, freeze) for _, shard, freeze in announced} == {(100, False)}
    assert env.clock.getDelayedCalls() == []


def test_such_a_request_returns_no_rows_and_freezes_nothing():
    """Not even a small shard, which is frozen by the first request for its rows."""
    owners, entries = (ShardOwner(1, 1, 1), ShardOwner(2, 2, 2)), (GroupEntry(1, 1, ("a",)), GroupEntry(2, 2, ("b",)))
    commands = [
        Configure("C", Configuration(1, (1,), entries[:1], owners[:1], (None,), (), 1000), True),
        Open((0,), b"n" * 16),
        Configure("C", Configuration(2, (2,), entries, owners[1:], owners[:1], (), 1000), True),
    ]
    machine = GroupMachine(1)
    for index, command in enumerate(commands, 1):
        machine.apply(index, GROUP_COMMANDS.encode(command))
    query = PULLS.decode(PULLS.encode(PullRows(0, 1, NO_ROWS, 0, False, 1, 2, "C")))
    while (answer := machine.query(query)).state == "sorting":
        pass
    assert (answer.state, answer.runs) == ("ahead", ())
    assert HandOver(0, 1, owners[1]) in machine.tasks()
