"""Transfers in parts are judged by their progress, wait for their receiver, and let small messages pass."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import CancelledError, Deferred, DeferredLock, fail, succeed
from twisted.internet.task import Clock, deferLater

from twisted_kv.common.constants import WIRE_BODY_BYTES_MAX, WIRE_PART_BYTES
from twisted_kv.errors import BadRequest, OutcomeUnknown
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.tcp_network import TcpHub
from twisted_kv.simulation.world.world import World
from twisted_kv.transport import chunks, dispatcher
from twisted_kv.transport.broker import Limits
from twisted_kv.transport.protocol import PEER_STEP
from twisted_kv.transport.transfers import (
    MEASURED_SECONDS,
    WINDOW_BYTES_FIRST,
    WINDOW_BYTES_MIN,
    Window,
    fetch_parts,
    upload_parts,
)

PART = WIRE_PART_BYTES
FIRST = WINDOW_BYTES_FIRST // 2
SERVER = "tcp:server:7"
LARGE = bytes(2_000_000)


class Root:
    """A fake remote root; the test fires the Deferreds in ``waiting``."""

    def __init__(self):
        self.called = []
        self.waiting = []
        self.clock = Clock()
        self.window = Window(self.call, self.clock)

    def call(self, verb, *arguments, pbanswer=True):
        if verb == chunks.PING:
            return succeed(None)
        self.called.append((verb, *arguments))
        if not pbanswer:
            return None
        self.waiting.append(Deferred())
        return self.waiting[-1]


def fired(coroutine):
    got = []
    running = Deferred.fromCoroutine(coroutine)
    running.addBoth(got.append)
    return running, got


def test_a_large_request_is_sent_in_parts_with_few_in_flight():
    root, body = Root(), b"a" * FIRST + b"b" * FIRST + b"c"
    _, got = fired(upload_parts(root.window, 5, body, FIRST))
    assert root.called == [(chunks.PART, 5, 0, 3, b"a" * FIRST), (chunks.PART, 5, 1, 3, b"b" * FIRST)]
    root.waiting[0].callback(None)
    assert root.called[2:] == [(chunks.PART, 5, 2, 3, b"c")]
    root.waiting[2].callback(None)
    assert got == []
    root.waiting[1].callback(None)
    assert got == [True]


def test_no_body_has_more_parts_than_any_server_accepts():
    root = Root()
    fired(upload_parts(root.window, 5, bytes(WIRE_BODY_BYTES_MAX), WINDOW_BYTES_MIN))
    assert root.called[0][3] == chunks.parts_max()


def test_transfers_on_one_connection_alternate():
    """Otherwise a large body would delay the next one until it is complete."""
    root = Root()
    for upload in (1, 2):
        fired(upload_parts(root.window, upload, b"x" * 3 * PART, PART))
    while root.waiting:
        root.waiting.pop(0).callback(None)
    assert [upload for _, upload, *_ in root.called] == [1, 1, 2, 1, 2, 2]


def test_the_size_of_parts_follows_the_delay_and_is_measured_again_after_a_pause():
    def part_bytes_after(seconds_per_part):
        fired(upload_parts(root.window, 5, bytes(20 * PART), PART))
        while root.waiting:
            root.clock.advance(seconds_per_part)
            root.waiting.pop(0).callback(None)
        return root.window.part_bytes()

    root = Root()
    assert [part_bytes_after(seconds) for seconds in (0.001, 0.1, 0.001)] == [PART, WINDOW_BYTES_MIN, PART]
    root.clock.advance(MEASURED_SECONDS + 1)
    assert root.window.part_bytes() == FIRST


@pytest.mark.parametrize("error", [BadRequest("no"), LostAnswer("lost"), NotSent("down"), OutcomeUnknown("odd")])
def test_a_request_with_a_lost_part_was_not_sent(error):
    """The parts have no effect without the call that uses them."""
    root = Root()
    _, got = fired(upload_parts(root.window, 5, b"x" * 9 * FIRST, FIRST))
    root.waiting[0].errback(error)
    root.waiting[1].callback(None)
    assert type(got[0].value) is NotSent and len(root.called) == 2


@pytest.mark.parametrize("received", [0, 1])
def test_cancelling_a_transfer_notifies_the_server_and_leaves_the_window_to_others(received):
    for coroutine, last_call in (
        (lambda window: upload_parts(window, 5, b"x" * 9 * PART, PART), (chunks.CANCEL, 5)),
        (lambda window: fetch_parts(window, 5, 9 * PART), (chunks.FORGET, 5)),
    ):
        root = Root()
        running, got = fired(coroutine(root.window))
        for waiting in root.waiting[:received]:
            waiting.callback(b"x" * PART)
        running.cancel()
        assert got[0].check(CancelledError)
        for waiting in root.waiting[received:]:
            waiting.callback(b"")
        fired(fetch_parts(root.window, 6, PART))
        assert root.called[-2:] == [last_call, (chunks.FETCH, 6, 0)]


@pytest.mark.parametrize("size", [0, -1, WIRE_BODY_BYTES_MAX + 1])
def test_an_answer_of_invalid_size_is_a_lost_answer(size):
    """Nothing is fetched then."""
    root = Root()
    _, got = fired(fetch_parts(root.window, 9, size))
    assert type(got[0].value) is LostAnswer and root.called == []


@pytest.mark.parametrize("part", [b"short", None, "x" * 100, BadRequest("gone"), LostAnswer("lost"), NotSent("down")])
def test_a_missing_or_invalid_part_of_an_answer_is_a_lost_answer(part):
    """The call has been executed, so the error of a part does not mean that it had no effect."""

    def call(verb, *arguments):
        return fail(part) if isinstance(part, Exception) else succeed(part)

    _, got = fired(fetch_parts(Window(call, Clock()), 9, 100))
    assert type(got[0].value) is LostAnswer


# ── over simulated TCP ─────────────────────────────────────────────────────────────────────────────


class Link:
    """A server, and a client whose connections share one link to it."""

    def __init__(self, bytes_per_second, **handlers):
        self.world = World(1)
        self.hub = TcpHub(self.world, Conditions(bytes_per_second=bytes_per_second))
        self.server = self.world.host("server")
        handlers |= {"put": lambda body: succeed(b""), "get": lambda body: succeed(bytes(int(body)))}
        self.hub.listen(SERVER, self.server, handlers)
        self.network = self.connect()

    def connect(self):
        network = self.hub.at(self.world.host("client"))
        assert self.wait(self.begin(network, "put", b"", 1.0)).result == b""
        return network

    def begin(self, network, *request):
        """Return an object that gets the result of a call, and its duration."""
        call, began = SimpleNamespace(result=None), self.world.clock.seconds()

        def on_result(result):
            call.result, call.seconds = getattr(result, "value", result), self.world.clock.seconds() - began

        network.call(SERVER, *request).addBoth(on_result)
        return call

    def wait(self, call):
        assert self.world.run_until(lambda: call.result is not None, 100.0)
        return call

    def call(self, *request):
        return self.wait(self.begin(self.network, *request))


@pytest.mark.parametrize("size", [PART - 1, len(LARGE)])
@pytest.mark.parametrize("verb", ["put", "get"])
def test_a_transfer_that_makes_progress_outlasts_its_timeout(verb, size):
    """One part of an answer needs longer than the timeout."""
    call = Link(100_000).call(verb, bytes(size) if verb == "put" else b"%d" % size, 1.0)
    assert call.result == bytes(size if verb == "get" else 0) and call.seconds < 1.1 * size / 100_000


@pytest.mark.parametrize(("request_", "error"), [(("put", LARGE), NotSent), (("get", b"2000000"), LostAnswer)])
def test_a_transfer_ends_at_the_limit_of_its_caller_or_without_progress(request_, error):
    link = Link(200_000)
    call = link.call(*request_, 1.0, 3.0)
    assert type(call.result) is error and call.seconds == pytest.approx(3.0)
    link.world.clock.callLater(4.0, link.hub.partition, ["client"], ["server"])
    call = link.call(*request_, 1.0)
    assert type(call.result) is error and 4.0 < call.seconds <= 5.0


@pytest.mark.parametrize(("request_", "part_bytes"), [(("put", LARGE), 2 * FIRST), (("get", b"2000000"), PART)])
def test_a_small_call_waits_for_about_one_part(request_, part_bytes):
    link, seconds = Link(500_000), []
    large = link.begin(link.network, *request_, 1.0)
    while large.result is None:
        seconds.append(link.call("put", b"small", 0.3))
    assert {call.result for call in seconds} == {b""} and large.seconds < 4.4
    assert max(call.seconds for call in seconds) < 1.1 * part_bytes / 500_000


@pytest.mark.slow
def test_many_uploads_end_one_after_the_other():
    """If they shared the link evenly, none would end within its limit."""
    link = Link(20_000_000)
    networks = [link.connect() for _ in range(40)]
    calls = [link.begin(network, "put", LARGE, 1.0, 3.0) for network in networks]
    results = [link.wait(call).result for call in calls]
    assert results.count(b"") >= 20
    assert all(link.wait(call).result == b"" for call in [link.begin(each, "put", LARGE, 1.0) for each in networks])


def test_requests_that_would_be_answered_too_late_are_not_sent():
    """Otherwise their outcome would be unknown, and the server would work for callers that have given up."""
    lock = DeferredLock()
    link = Link(10**9, slow=lambda body: lock.run(deferLater, link.server.clock, 0.1, bytes))
    calls = [link.begin(network, "slow", LARGE, 1.0, 3.0) for network in [link.connect() for _ in range(40)]]
    results = [link.wait(call).result for call in calls]
    assert results.count(b"") >= 20 and {type(result) for result in results} == {bytes, NotSent}


def test_a_request_whose_turn_came_too_late_fails_when_its_connection_is_closed():
    link = Link(10**9, slow=lambda body: deferLater(link.server.clock, 2.5, bytes))
    for network in [link.connect() for _ in range(12)]:
        link.begin(network, "slow", LARGE, 1.0, 10.0)
    link.world.run_until(lambda: False, 0.1)
    late = link.begin(link.network, "put", LARGE, 1.0, 3.0)
    assert not link.world.run_until(lambda: late.result is not None, 2.7)
    link.network.close()
    assert type(link.wait(late).result) is NotSent and late.seconds < 3.0


def test_calls_that_fill_a_connection_do_not_keep_a_message_of_consensus_out():
    received = []
    link = Link(10**9, hang=lambda _: Deferred(), **{PEER_STEP: lambda body: received.append(body) or succeed(b"")})
    for _ in range(Limits().calls_max):
        link.begin(link.network, "hang", b"", 60.0)
    assert type(link.call("put", b"", 10.0).result) is NotSent
    link.network.send(SERVER, PEER_STEP, b"heartbeat")
    assert link.world.run_until(lambda: received == [b"heartbeat"], 1.0)


def test_a_large_request_waits_for_a_busy_server_but_not_for_ever_or_for_a_frozen_one():
    link = Link(20_000_000, slow=lambda body: deferLater(link.server.clock, 10.0, bytes), hang=lambda _: Deferred())
    assert link.call("slow", LARGE, 1.0).result == b""
    assert link.call("slow", b"small", 1.0).seconds == pytest.approx(1.0)
    assert chunks.TRANSFER_IDLE_SECONDS < link.call("hang", LARGE, 1.0).seconds < chunks.TRANSFER_IDLE_SECONDS + 2
    link.world.clock.callLater(2.0, link.server.clock.pause)
    call = link.call("slow", LARGE, 1.0)
    assert type(call.result) is LostAnswer and call.seconds <= 3.0


def test_a_caller_whose_answer_finds_no_room_waits_until_its_repetition_would(monkeypatch):
    monkeypatch.setattr(dispatcher, "MemoryBudget", lambda: chunks.MemoryBudget(len(LARGE)))
    link = Link(20_000_000)
    first, second = [link.begin(link.network, "get", b"2000000", 1.0) for _ in range(2)]
    assert type(link.wait(second).result) is LostAnswer and "no room" in str(second.result)
    assert link.call("get", b"2000000", 1.0).result == first.result == LARGE
    assert link.call("get", b"2000001", 1.0).seconds < 0.1, "it would never fit"
