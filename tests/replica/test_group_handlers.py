"""Request handlers of a replica group: reads and writes, transfers of shards, and load shedding."""

from typing import Any

import pytest
from msgspec.structs import replace
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from tests.replica.handler_fakes import WRITE, FakeReplica, Machine, decoded, put
from tests.support.handler_context import context_of
from twisted_kv.common.codec import Codec
from twisted_kv.common.scheduling.callers import Caller
from twisted_kv.consensus.types import NotLeader
from twisted_kv.replica.handlers.group_handlers import READ_WINDOW_BYTES, GroupHandlers
from twisted_kv.replica.log.fair_queue import RETRY_SECONDS
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    READS,
    SCANS,
    Done,
    ErrorOutcome,
    Open,
    Operation,
    RangePage,
    Read,
    ReadRange,
    ReadSteps,
    Scan,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.configuration import Configuration, ShardOwner
from twisted_kv.state_machine.feature_level import LEVEL_MIN
from twisted_kv.state_machine.move_commands import PULLS, Drop, Freeze, PullAnswer, PullRows
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction
from twisted_kv.transport.protocol import (
    ANSWERS,
    KV_SCAN,
    WHO_REQUEST,
    Busy,
    ErrorAnswer,
    NotLeading,
    Outcomes,
    PresentControllers,
    Who,
    WrongCluster,
    WrongServer,
)

ANY: Codec[Any] = Codec(Any)
PAGE = RangePage(("a",), (), 1, None)


@pytest.fixture
def replica():
    return FakeReplica()


@pytest.fixture
def group(replica):
    return GroupHandlers(context_of(lambda: replica), Machine(), {}, commit=lambda *_: succeed(True)).handlers


def test_the_request_body_is_logged_unchanged(group, replica):
    replica.answer = (Done(),)
    assert decoded(group["kv_write"](WRITE)) == Outcomes(1, (Done(),), feature_level=1)
    assert replica.submitted == [WRITE]


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        (put(key=""), "KeyTooLong"),
        (put(key="k" * 4097), "KeyTooLong"),
        (put(value="v" * 101), "ValueTooLarge"),
        (put(value=5), "WrongType"),
        (put(value=None), "WrongType"),
        (put(sequence=0), "BadRequest"),
    ],
)
def test_invalid_operations_are_rejected_before_they_are_logged(group, replica, operation, error):
    answer = decoded(group["kv_write"](GROUP_COMMANDS.encode(Write((put(), operation)))))
    assert isinstance(answer, ErrorAnswer)
    assert answer.error == error
    assert replica.submitted == []


def test_only_the_leader_judges_a_write(group, replica):
    """An empty member serves nothing, and knows no limits. Clients would stay with it until it has the data."""
    replica.is_leader = False
    for operation in (put(key="elsewhere"), put(value="v" * 101)):
        assert decoded(group["kv_write"](GROUP_COMMANDS.encode(Write((operation,))))) == NotLeading(1, 2)
    reading = SCANS.encode(ReadSteps("a", TRANSACTIONS.encode(Transaction((), (Step("g", "a"), Step("g", "b"))))))
    assert decoded(group[KV_SCAN](reading)) == NotLeading(1, 2)
    replica.is_leader = True
    assert isinstance(decoded(group[KV_SCAN](reading)), ErrorAnswer)


def test_without_a_configuration_no_write_is_too_large(replica):
    """A group that has just joined may not have it yet. Clients have, and retry elsewhere until the group serves."""

    class New(Machine):
        configuration = Configuration(value_bytes_max=100)
        level = 0

        def wrong_group_outcomes(self, command):
            return tuple(WrongGroup(0, 0) for _ in command.operations)

    handlers = GroupHandlers(context_of(lambda: replica), New(), {}).handlers
    over_two_keys = TRANSACTIONS.encode(Transaction((), (Step("d", "a"), Step("d", "b"))))
    for operation in (put(value="v" * 101), Operation("t", "a", over_two_keys, 1, 1, 1)):
        answer = decoded(handlers["kv_write"](GROUP_COMMANDS.encode(Write((operation,)))))
        assert answer == Outcomes(1, (WrongGroup(0, 0),))


def test_misdirected_writes_do_not_grow_the_log(group, replica):
    """Clients retry them until the shard has moved."""
    write = GROUP_COMMANDS.encode(Write((put(key="elsewhere"),)))
    assert decoded(group["kv_write"](write)) == Outcomes(1, (WrongGroup(3, 9),), feature_level=1)
    assert replica.submitted == []


def test_open_needs_a_nonce_of_16_bytes(group, replica):
    replica.answer = (Done(1),)
    assert isinstance(decoded(group["kv_open"](GROUP_COMMANDS.encode(Open((1,), b"short")))), ErrorAnswer)
    assert decoded(group["kv_open"](GROUP_COMMANDS.encode(Open((1,), bytes(16))))) == Outcomes(1, (Done(1),), 5)


PULL = PULLS.encode(PullRows(3, 4, BEGINNING, 1000, False, destination=9, level=LEVEL_MIN))


def test_a_group_below_the_lowest_level_gets_no_rows(group, replica):
    replica.is_leader, replica.held = True, PullAnswer("rows", last=True)
    old = PullRows(3, 4, BEGINNING, 1000, False, destination=9, level=LEVEL_MIN - 1)
    refusal = ErrorAnswer(1, "BadRequest", "group 9 is below feature level 5: upgrade its servers")
    assert decoded(group["shard_pull"](PULLS.encode(old))) == refusal
    # A group of version 0.5 sends no level when it only asks whether a shard has arrived.
    assert decoded(group["shard_pull"](PULLS.encode(replace(old, bytes_max=0, level=0)))) == replica.held


def test_followers_serve_rows_of_a_frozen_shard(group, replica):
    replica.is_leader = False
    replica.held = PullAnswer("rows", last=True)
    frozen = PULLS.encode(PullRows(9, 4, BEGINNING, 1000, False, level=LEVEL_MIN))
    assert decoded(group["shard_pull"](frozen)) == PullAnswer("rows", last=True)


def test_no_rows_are_served_while_a_snapshot_is_loaded(group, replica):
    """The destination would take a part of the shard for the whole."""
    replica.is_leader, replica.is_replacing_state = False, True
    replica.held = PullAnswer("rows", last=True)
    assert isinstance(
        decoded(group["shard_pull"](PULLS.encode(PullRows(9, 4, BEGINNING, 1000, False, level=LEVEL_MIN)))), NotLeading
    )


def test_only_the_leader_answers_for_a_shard_that_is_not_frozen(group, replica):
    """A follower may lag. The leader also freezes the shard when its new owner asks for it."""
    replica.is_leader = False
    replica.query = lambda query: pytest.fail("a follower does not sort rows")
    assert decoded(group["shard_pull"](PULL)) == NotLeading(1, 2)
    del replica.query
    replica.is_leader = True
    for state in ("wait", "ahead"):
        replica.held = PullAnswer(state)
        assert decoded(group["shard_pull"](PULL)) == PullAnswer(state)
    assert replica.submitted == []
    replica.held = PullAnswer("handing")
    group["shard_pull"](PULL)
    assert GROUP_COMMANDS.decode(replica.submitted[0]) == Freeze(3, 4, destination=ShardOwner(9, 1, 5))


def test_a_large_shard_is_sorted_over_several_turns(replica):
    """The answer waits until it is sorted."""
    clock = Clock()
    group = GroupHandlers(context_of(lambda: replica, clock), Machine(), {}).handlers
    held = [PullAnswer("sorting"), PullAnswer("sorting"), PullAnswer("ahead")]
    replica.query = lambda query: held.pop(0)
    answers = []
    group["shard_pull"](PULL).addCallback(answers.append)
    assert len(held) == 2 and len(clock.getDelayedCalls()) == 1, "one query per turn"
    clock.advance(0)
    assert [ANSWERS.decode(answer) for answer in answers] == [PullAnswer("ahead")]


def test_reads_with_large_answers_take_turns_and_do_not_delay_small_ones(replica):
    clock, scanner, light, reading = Clock(), Caller(), Caller(), []
    read = GroupHandlers(context_of(lambda: replica, clock), Machine(), {}).handlers["kv_read"]
    replica.answer, body = (Done("v" * READ_WINDOW_BYTES),), READS.encode(Read(("k",)))
    scanner.call(read, body)
    replica.read = lambda query: reading.append(query) or Deferred()
    answers = [scanner.call(read, body) for _ in range(3)]
    assert len(reading) == 1
    light.call(read, body)
    assert len(reading) == 2
    clock.advance(2)
    assert [decoded(answer) for answer in answers[1:]] == [Busy(1, RETRY_SECONDS, leads=True)] * 2


def test_the_last_request_of_the_new_owner_is_recorded(replica):
    clock, asked_at = Clock(), {8: 0.0, 9: 0.0}
    clock.advance(5)
    replica.is_leader, replica.held = True, PullAnswer("ahead")
    group = GroupHandlers(context_of(lambda: replica, clock), Machine(), asked_at).handlers
    group["shard_pull"](PULL)
    group["shard_pull"](PULLS.encode(PullRows(3, 5, BEGINNING, 1000, False, destination=7, level=LEVEL_MIN)))
    assert asked_at == {8: 0.0, 9: 5.0}


def test_a_request_of_another_group_is_refused_and_not_recorded(replica):
    asked_at = {9: 0.0}
    clock = Clock()
    clock.advance(5)
    replica.is_leader, replica.held = True, ErrorOutcome("NotAuthorized", "not for group 9")
    group = GroupHandlers(context_of(lambda: replica, clock), Machine(), asked_at).handlers
    assert decoded(group["shard_pull"](PULL)) == replica.held
    assert (asked_at, replica.submitted) == ({9: 0.0}, [])


def test_bytes_sent_to_other_groups_are_counted(replica):
    counts = Stats()
    group = GroupHandlers(context_of(lambda: replica, stats=counts), Machine(), {}).handlers
    replica.is_leader, replica.held = True, PullAnswer("ahead")
    answer = group["shard_pull"](PULL)
    assert counts.shard_bytes_sent == len(answer.result)


def test_drop_returns_the_result_of_the_state_machine(group, replica):
    replica.answer = Done(False)
    assert decoded(group["shard_drop"](GROUP_COMMANDS.encode(Drop(3, 4)))) == Done(False)


@pytest.mark.parametrize(("gid", "carried_out"), [(0, True), (7, True), (8, False)])
def test_requests_for_another_group_are_refused(group, replica, gid, carried_out):
    """A group that never had the shard would answer that it is dropped, which is not true of the other group."""
    replica.answer, replica.held = Done(True), PullAnswer("gone")
    pulled = decoded(group["shard_pull"](PULLS.encode(PullRows(3, 4, BEGINNING, 1000, False, gid, level=LEVEL_MIN))))
    dropped = decoded(group["shard_drop"](GROUP_COMMANDS.encode(Drop(3, 4, gid))))
    assert len(replica.submitted) == carried_out
    if carried_out:
        assert (pulled, dropped) == (PullAnswer("gone", identity=replica.members.identity), Done(True))
    else:
        assert pulled == dropped == WrongServer(1, 7, 8)


@pytest.mark.parametrize(
    ("verb", "request_to"),
    [
        ("kv_write", lambda cluster: Write((put(),), "", cluster)),
        ("kv_read", lambda cluster: Read(("k",), "", cluster)),
        ("kv_open", lambda cluster: Open((1,), bytes(16), "", cluster)),
        ("kv_scan", lambda cluster: Scan(1, None, 100, "", cluster)),
        ("shard_pull", lambda cluster: PullRows(9, 4, BEGINNING, 1000, False, 7, 8, cluster, level=LEVEL_MIN)),
        ("shard_drop", lambda cluster: Drop(3, 4, 7, 8, cluster)),
    ],
)
def test_requests_for_another_cluster_are_refused(group, replica, verb, request_to):
    """Another cluster may have a group with this gid, and an address may be wrong."""
    replica.answer = () if verb in ("kv_write", "kv_read", "kv_open") else Done(True)
    assert decoded(group[verb](ANY.encode(request_to("theirs")))) == WrongCluster(1, "ours", "theirs")
    assert replica.submitted == []
    assert not isinstance(decoded(group[verb](ANY.encode(request_to("ours")))), WrongCluster)
    assert not isinstance(decoded(group[verb](ANY.encode(request_to("")))), WrongCluster)


def test_exceptions_of_a_handler_are_counted(replica):
    """An alert is based on this count."""
    counts = Stats()
    handlers = GroupHandlers(context_of(lambda: replica, stats=counts), Machine(), {}).handlers
    replica.error = ZeroDivisionError()
    with pytest.raises(ZeroDivisionError):
        handlers["kv_write"](WRITE)
    assert counts.answers == {("kv_write", ZeroDivisionError): 1}


def test_each_member_names_the_controllers(group, replica):
    """A client that knows none of them may not know the leader either."""
    replica.is_leader = False
    assert decoded(group["kv_controllers"](WHO_REQUEST.encode(Who()))) == PresentControllers(1, ("c4", "c5"))


@pytest.mark.parametrize(
    ("by_follower", "can_read", "answer"),
    [
        (True, True, PAGE),
        (False, True, NotLeading(1, 2)),  # an older client would take this member for the leader
        (True, False, NotLeading(1, 2)),
    ],
)
def test_a_follower_answers_a_page_if_the_client_permits_it(by_follower, can_read, answer):
    class Reads:
        def can_read(self):
            return can_read

        async def read(self, query):
            return PAGE

    replica, machine = FakeReplica(), Machine()
    replica.is_leader, replica.error = False, NotLeader()
    handlers = GroupHandlers(context_of(lambda: replica), machine, {}, follower_reads=Reads()).handlers
    query = ReadRange((1,), "", None, False, 10, 100, "keys", by_follower=by_follower)
    assert decoded(handlers[KV_SCAN](SCANS.encode(query))) == answer


def test_answers_say_that_servers_were_changed(replica):
    """Clients then ask the controllers."""

    class Changed(Machine):
        servers_num = 5

    replica.answer = (Done("v"),)
    handlers = GroupHandlers(context_of(lambda: replica), Changed(), {}).handlers
    assert decoded(handlers["kv_read"](ANY.encode(Read(("k",))))).servers_num == 5
