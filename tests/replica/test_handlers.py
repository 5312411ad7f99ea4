"""Request handlers of groups and controllers: validation, errors as answers, and counters."""

import zlib

import pytest
from twisted.internet.task import Clock

from tests.replica.handler_fakes import WRITE, FakeReplica, Machine, decoded, put
from tests.support.handler_context import context_of
from twisted_kv.common.codec import FORMAT_VERSION, Codec
from twisted_kv.common.constants import OUTCOMES_CHARACTERS_MAX, SHARDS_MAX
from twisted_kv.common.entry import Entry
from twisted_kv.consensus.types import NotLeader
from twisted_kv.errors import Overloaded
from twisted_kv.replica.handlers.base import HandlerContext, Handlers
from twisted_kv.replica.handlers.controller_handlers import ControllerHandlers
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten, ReadAbandoned
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    OPERATIONS_PER_REQUEST_MAX,
    READS,
    Done,
    Open,
    Read,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    Claim,
    Leave,
    OpenAdminSession,
)
from twisted_kv.state_machine.move_commands import Freeze
from twisted_kv.transport.protocol import Busy, ErrorAnswer, NotLeading, Outcomes, Unsettled


@pytest.fixture
def replica():
    return FakeReplica()


@pytest.fixture
def group(replica):
    return GroupHandlers(context_of(lambda: replica), Machine(), {}).handlers


@pytest.fixture
def controller(replica):
    return ControllerHandlers(
        context_of(lambda: replica, gid=0, cluster=str), {1: "e1", 2: "e2"}, replica, lambda: 1000.5
    ).handlers


@pytest.mark.parametrize("verb", ["kv_write", "kv_read", "kv_open", "kv_scan", "shard_pull", "shard_drop"])
@pytest.mark.parametrize("body", [b"", b"nonsense", WRITE[:-1], b"\x02" + WRITE[1:], READS.encode(Read(()))[:4]])
def test_malformed_bodies_are_rejected(group, replica, verb, body):
    assert isinstance(decoded(group[verb](body)), ErrorAnswer)
    assert replica.submitted == []


@pytest.mark.parametrize("verb", ["ctl_enroll", "ctl_change", "ctl_claim", "ctl_query", "ctl_next"])
def test_a_controller_rejects_malformed_bodies(controller, replica, verb):
    assert isinstance(decoded(controller[verb](b"nonsense")), ErrorAnswer)
    assert replica.submitted == []


def test_a_handler_accepts_only_its_own_commands(group, controller, replica):
    """Otherwise a client could log any command, such as a Freeze, with ``kv_write``."""
    freeze = GROUP_COMMANDS.encode(Freeze(1, 1))
    for verb in ("kv_write", "kv_open", "shard_drop"):
        assert isinstance(decoded(group[verb](freeze)), ErrorAnswer)
    enroll = CONTROLLER_COMMANDS.encode(AdminCommand(1, 1, 1, Leave((1,))))
    for verb in ("ctl_enroll", "ctl_claim"):
        assert isinstance(decoded(controller[verb](enroll)), ErrorAnswer)
    assert replica.submitted == []


def test_an_error_of_submit_is_an_answer(group, replica):
    replica.error = NotLeader(2)
    assert decoded(group["kv_write"](WRITE)) == NotLeading(1, 2)


@pytest.mark.parametrize(
    ("failure", "answer"),
    [
        (LeadershipLost(2), Unsettled(1, 2)),
        (Overloaded("full", 0.5), Busy(1, 0.5, True)),
        (Overwritten(), NotLeading(1, 2)),
        (ReadAbandoned(2), NotLeading(1, 2)),
    ],
)
def test_failed_commands_are_answers(group, replica, failure, answer):
    """Scenarios 18, 20: ``Unsettled`` means that the outcome is unknown."""
    replica.answer = failure
    assert decoded(group["kv_write"](WRITE)) == answer


def test_busy_until_the_group_has_formed():
    handlers = GroupHandlers(context_of(lambda: None), Machine(), {}).handlers
    for verb, body in (("kv_write", WRITE), ("kv_read", READS.encode(Read(("k",))))):
        assert isinstance(decoded(handlers[verb](body)), Busy)


def test_answers_are_limited_to_the_size_of_a_message(group, replica):
    """Outcomes that do not fit are left out. One always fits."""
    replica.answer = tuple(Done("v" * (3 << 20)) for _ in range(3))
    body = READS.encode(Read(("a", "b", "c")))
    assert len(decoded(group["kv_read"](body)).outcomes) == 1
    replica.answer = (Done("é" * (8 << 20)), Done(None))
    assert decoded(group["kv_read"](body)).outcomes == replica.answer


def test_answers_are_counted_by_verb_and_kind(replica):
    """Operations on keys of another group are counted as ``WrongGroup``."""
    counts = Stats()
    group = GroupHandlers(context_of(lambda: replica, stats=counts), Machine(), {}).handlers
    replica.answer = (Done(),)
    group["kv_write"](WRITE)
    group["kv_write"](WRITE)
    group["kv_write"](b"nonsense")
    group["kv_write"](GROUP_COMMANDS.encode(Write((put(key="elsewhere"),))))
    replica.error = NotLeader(3)
    group["kv_read"](READS.encode(Read(("k",))))
    assert counts.answers == {
        ("kv_write", Outcomes): 2,
        ("kv_write", ErrorAnswer): 1,
        ("kv_write", WrongGroup): 1,
        ("kv_read", NotLeading): 1,
    }


def test_failures_are_counted(replica):
    counts = Stats()
    group = GroupHandlers(context_of(lambda: replica, stats=counts), Machine(), {}).handlers
    replica.answer = ZeroDivisionError()
    failures = []
    group["kv_write"](WRITE).addErrback(failures.append)
    assert failures[0].check(ZeroDivisionError)
    assert counts.answers == {("kv_write", ZeroDivisionError): 1}


WRITE_WITH = b"\x92\xa1w\x91\x96\xa1p\xa1k%b\x01\x01\x01"  # a put of key "k"; session, sequence and floor are 1


@pytest.mark.parametrize(
    "value",
    [b"\x80", b"\x90", b"\xdf\0\0\0\x01\x92\xff\xfe\xc0", b"\xdd\0\0\0\x02\x90\x90", b"\xde\0\0", b"\xdc\0\0"],
)
def test_nested_values_are_refused_before_they_are_decoded(group, replica, value):
    """Found by fuzzing: decoding half a megabyte of map keys with equal hashes took 12 s."""
    packed = WRITE_WITH % value
    answer = decoded(group["kv_write"](with_checksum(packed)))
    assert (answer.error, answer.text) == ("BadRequest", "a value is text or bytes")
    assert replica.submitted == []


def test_the_items_of_a_request_are_limited(group, controller, replica):
    """Found by fuzzing: a request within the size limit kept a replica busy for minutes."""
    encode = Codec(object).encode
    many = OPERATIONS_PER_REQUEST_MAX + 1
    bad = {
        "kv_write": Write((put(),) * many),
        "kv_read": Read(("k",) * many),
        "kv_open": Open((1,) * (SHARDS_MAX + 1), bytes(16)),
        "ctl_enroll": OpenAdminSession(bytes(5000)),
        "ctl_claim": Claim(100, 1, "x" * (1 << 16)),
        "ctl_change": AdminCommand(1, 1, 1, Leave((1 << 40,) * 200_000)),
    }
    for verb, request in bad.items():
        answer = decoded((group | controller)[verb](encode(request)))
        assert isinstance(answer, ErrorAnswer) and answer.error == "BadRequest", verb
    assert replica.submitted == []


def with_checksum(packed):
    return bytes([FORMAT_VERSION]) + zlib.crc32(packed).to_bytes(4, "big") + packed


@pytest.mark.parametrize(("halves", "kept"), [((1, 1, 0), 3), ((1, 1, 1, 0), 2), ((3, 0, 1), 2), ((0, 3), 1)])
def test_an_answer_ends_before_the_first_value_that_does_not_fit(halves: tuple[int, ...], kept: int) -> None:
    handlers = Handlers(HandlerContext(1, 100, lambda: None, LongPolls(Clock()), Stats(), str))
    texts = ["x" * (each * OUTCOMES_CHARACTERS_MAX // 2) for each in halves]
    for values in (texts, [Entry("k", text.encode(), 1, 1, 1) for text in texts]):
        assert len(handlers._outcomes(tuple(map(Done, values))).outcomes) == kept
