"""Dispatch of remote calls: names, arguments, and large bodies."""

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from tests.transport.pb_testing import Wire, echo
from twisted_kv.common.constants import WIRE_PART_BYTES
from twisted_kv.errors import BadRequest
from twisted_kv.interfaces import NotSent
from twisted_kv.transport import chunks
from twisted_kv.transport.chunks import TRANSFER_BYTES_MAX, MemoryBudget
from twisted_kv.transport.dispatcher import Dispatcher
from twisted_kv.transport.listener import CONNECTION_LIMITS, ServerFactory


def put(key, value="nothing"):
    return succeed([key, value])


@pytest.mark.parametrize(
    "name",
    [
        "unknown",
        "",
        "__init__",
        "remoteMessageReceived",
        "connection_lost",
        "expire",
        "rootObject",
        "_transfers",
        "Echo",
        "echo\n",
    ],
)
def test_only_registered_names_can_be_called(name):
    """Hazard S7: not attributes of the object."""
    wire = Wire(handlers={"echo": echo}, plain={"put": put})
    (failure,) = wire.call(name, b"x")
    assert type(failure.value) is BadRequest
    assert "\n" not in failure.value.text


def test_a_handler_accepts_only_one_body_of_bytes():
    """Other arguments are refused before a handler is called."""
    received = []
    wire = Wire(handlers={"echo": lambda body: (received.append(body), succeed(body))[1]})
    for args, kw in (
        ((), {}),
        (("x",), {}),
        ((1,), {}),
        ((b"x", b"y"), {}),
        ((b"x",), {"body": b"y"}),
        (([b"x"],), {}),
    ):
        (failure,) = wire.call("echo", *args, **kw)
        assert type(failure.value) is BadRequest
    assert received == []
    assert wire.call("echo", b"x") == [b"x"]


def test_a_handler_must_return_bytes(logged_errors):
    wire = Wire(handlers={"bad": lambda body: succeed("text")})
    (failure,) = wire.call("bad", b"x")
    assert failure.value.described() == "OutcomeUnknown: internal error; unknown; final"
    assert len(logged_errors) == 1
    logged_errors.clear()


@pytest.mark.parametrize("stock", [False, True])
def test_plain_functions_take_arguments_by_their_signature(stock):
    """By position or by keyword."""
    wire = Wire(plain={"put": put}, stock=stock)
    assert wire.call("put", "k", "v") == [["k", "v"]]
    assert wire.call("put", "k") == [["k", "nothing"]]
    assert wire.call("put", value=1, key=None) == [[None, 1]]


@pytest.mark.parametrize(("args", "kw"), [((), {}), ((1, 2, 3), {}), ((1,), {"key": 2}), ((1,), {"x\n" * 500: 2})])
def test_wrong_arguments_of_a_plain_function_are_a_bad_request(args, kw):
    """Hazard S13: the error text contains only a short, escaped part of the input."""
    called = []
    wire = Wire(plain={"put": lambda key, value=0: called.append(key)})
    (failure,) = wire.call("put", *args, **kw)
    assert type(failure.value) is BadRequest and len(failure.value.text) < 300
    assert "\n" not in failure.value.text
    assert called == []


def test_a_type_error_in_a_function_is_an_internal_error(logged_errors):
    wire = Wire(plain={"put": lambda: len(5)})
    (failure,) = wire.call("put")
    assert type(failure.value).__name__ == "OutcomeUnknown"
    logged_errors.clear()


def test_unsupported_types_are_refused():
    wire = Wire(plain={"put": put}, stock=True)
    (failure,) = wire.call("put", "k", {1, 2})
    assert failure.type == b"twisted_kv.errors.WrongType" and "set" in failure.value


def test_a_name_cannot_be_both_a_handler_and_a_plain_function():
    """An assertion: it is an error in the program."""
    with pytest.raises(AssertionError):
        Dispatcher({"x": echo}, {"x": put}, Clock())


# ── large bodies ───────────────────────────────────────────────────────────────────────────────────


def upload(wire, number, body):
    count = chunks.part_count(len(body))
    for index in range(count):
        part = body[index * WIRE_PART_BYTES : (index + 1) * WIRE_PART_BYTES]
        assert wire.call(chunks.PART, number, index, count, part) == [None]


def test_a_large_request_is_passed_to_its_handler_once_complete():
    """Scenario 50."""
    received = []
    wire = Wire(handlers={"write": lambda body: (received.append(body), succeed(b"ok"))[1]})
    body = bytes(range(256)) * 4_096
    upload(wire, 1, body)
    assert received == []
    assert wire.call(chunks.WHOLE, "write", 1) == [b"ok"]
    assert received == [body]
    (failure,) = wire.call(chunks.WHOLE, "write", 1)
    assert failure.value.definite and len(received) == 1


def test_an_incomplete_request_is_refused():
    received = []
    wire = Wire(handlers={"write": lambda body: (received.append(body), succeed(b"ok"))[1]})
    wire.call(chunks.PART, 1, 0, 2, b"x")
    (failure,) = wire.call(chunks.WHOLE, "write", 1)
    assert type(failure.value) is BadRequest and received == []


def test_a_large_answer_is_fetched_in_parts():
    answer = b"x" * (WIRE_PART_BYTES + 1)
    wire = Wire(handlers={"read": lambda body: succeed(answer)})
    ((number, size),) = wire.call("read", b"")
    assert size == len(answer)
    assert [*wire.call(chunks.FETCH, number, 0), *wire.call(chunks.FETCH, number, 1)] == [answer[:-1], b"x"]


def test_an_answer_of_one_part_is_returned_directly():
    answer = b"x" * WIRE_PART_BYTES
    wire = Wire(handlers={"read": lambda body: succeed(answer)})
    assert wire.call("read", b"") == [answer]


@pytest.mark.parametrize(
    ("name", "args"),
    [
        (chunks.PART, (1, 0, 1)),
        (chunks.PART, (1, 0, 1, "x")),
        (chunks.PART, (True, 0, 1, b"x")),
        (chunks.WHOLE, (b"write", 1)),
        (chunks.WHOLE, ("write", "1")),
        (chunks.WHOLE, (chunks.WHOLE, 1)),
        (chunks.FETCH, (None, 0)),
        (chunks.FORGET, ()),
        (chunks.PING, (1,)),
    ],
)
def test_wrong_arguments_of_a_transfer_are_a_bad_request(name, args):
    wire = Wire(handlers={"write": echo})
    wire.call(chunks.PART, 1, 0, 1, b"x")
    (failure,) = wire.call(name, *args)
    assert type(failure.value) is BadRequest


def test_an_upload_for_an_unknown_verb_is_discarded():
    clock, memory = Clock(), MemoryBudget()
    factory = ServerFactory(Dispatcher({"write": echo}, {}, clock, memory), clock, CONNECTION_LIMITS)
    wire = Wire(clock=clock, factory=factory)
    upload(wire, 1, b"x" * 100)
    (failure,) = wire.call(chunks.WHOLE, "unknown", 1)
    assert type(failure.value) is BadRequest and memory.free == TRANSFER_BYTES_MAX


def test_a_connection_cannot_use_the_transfers_of_another():
    clock = Clock()
    first = Wire(handlers={"read": lambda body: succeed(b"x" * 2 * WIRE_PART_BYTES)}, clock=clock)
    second = Wire(clock=clock, factory=first.factory)
    ((number, _),) = first.call("read", b"")
    (failure,) = second.call(chunks.FETCH, number, 0)
    assert type(failure.value) is BadRequest


def test_memory_of_transfers_is_freed_after_results_errors_and_lost_connections(logged_errors):
    """Hazard S5: all connections share the limit, so nothing may leak."""
    clock, memory, waiting = Clock(), MemoryBudget(), Deferred()
    handlers = {
        "echo": echo,
        "hang": lambda body: waiting,
        "raise": lambda body: 1 / 0,
        "read": lambda body: succeed(b"x" * 2 * WIRE_PART_BYTES),
    }
    factory = ServerFactory(Dispatcher(handlers, {}, clock, memory), clock, CONNECTION_LIMITS)
    wire = Wire(clock=clock, factory=factory)
    for number, verb in enumerate(("echo", "raise", "hang")):
        upload(wire, number, b"x" * 1_000)
        wire.call(chunks.WHOLE, verb, number)
    logged_errors.clear()
    assert memory.free == TRANSFER_BYTES_MAX - 1_000
    upload(wire, 9, b"x" * 1_000)
    wire.call("read", b"")
    wire.call("read", b"")
    wire.root.callRemote(chunks.FORGET, 1, pbanswer=False)
    wire.root.callRemote(chunks.CANCEL, 9, pbanswer=False)
    wire.pump()
    upload(wire, 10, b"x" * 500)
    assert memory.free == TRANSFER_BYTES_MAX - 1_500 - 2 * WIRE_PART_BYTES
    wire.server_transport.lose()
    assert memory.free == TRANSFER_BYTES_MAX - 1_000
    waiting.callback(b"late and large" * WIRE_PART_BYTES)
    assert memory.free == TRANSFER_BYTES_MAX


def test_ping_is_answered():
    assert Wire().call(chunks.PING) == [None]
    wire = Wire()
    wire.client_transport.lose()
    assert type(wire.call(chunks.PING)[0].value) is NotSent
