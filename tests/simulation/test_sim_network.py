"""The simulated network: delivery, faults, and the errors that callers get."""

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, succeed

from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.simulation.world.links import RELIABLE, UNRELIABLE, Conditions
from twisted_kv.simulation.world.network import PING_SECONDS, SILENCE_SECONDS, Hub
from twisted_kv.simulation.world.world import World

LONG_REORDERING = Conditions(late=2 / 3)


class NetworkSetup:
    """A server at "sim:s" that records its requests, and a client."""

    def __init__(self, conditions=RELIABLE, seed=1):
        self.events = []
        self.world = World(seed, self.events.append)
        self.hub = Hub(self.world, conditions)
        self.client = self.world.host("c")
        self.network = self.hub.at(self.client)
        self.received = []
        self.boot()

    def boot(self):
        self.server = self.world.host("s")
        self.hub.listen("sim:s", self.server, {"echo": self.echo, "hang": lambda _: Deferred()})

    def echo(self, body):
        self.received.append((self.world.clock.seconds(), body))
        return succeed(body + b"!")

    def ask(self, body=b"x", verb="echo", timeout=10.0):
        results = []
        call = self.network.call("sim:s", verb, body, timeout)
        call.addBoth(lambda result: results.append((self.world.clock.seconds(), result)))
        return results

    def asked(self, *arguments, seconds=10.0, **named):
        results = self.ask(*arguments, **named)
        assert self.world.run_until(lambda: results, seconds)
        return results[0][1]


def test_a_call_returns_the_answer_after_the_latency_of_the_link():
    """Reliable links take 1 to 5 ms each way."""
    harness = NetworkSetup()
    assert harness.asked(b"hello") == b"hello!"
    assert 0.002 <= harness.world.clock.seconds() <= 0.010


def test_only_bytes_can_be_sent():
    with pytest.raises(AssertionError):
        NetworkSetup().network.send("sim:s", "echo", "text")


def test_calls_and_bytes_are_counted_exactly():
    harness = NetworkSetup()
    for _ in range(17):
        harness.asked(b"a" * 284)
    assert harness.hub.traffic.served["sim:s"] == 17
    assert harness.hub.traffic.attempts["echo"] == 17
    assert harness.hub.traffic.bytes == 17 * (284 + 285)


def test_concurrent_calls_are_all_answered_and_counted():
    harness = NetworkSetup()
    results = [harness.ask(b"%d" % i) for i in range(200)]
    harness.world.run_for(1)
    assert [one[0][1] for one in results] == [b"%d!" % i for i in range(200)]
    assert harness.hub.traffic.served["sim:s"] == 200


def test_an_unreliable_network_loses_one_message_in_ten():
    """Of 300 calls, about 270 are executed and 243 answered."""
    harness = NetworkSetup(UNRELIABLE)
    outcomes = [harness.ask() for _ in range(300)]
    harness.world.run_for(11)
    results = [one[0][1] for one in outcomes]
    assert 215 < sum(result == b"x!" for result in results) < 270
    assert 250 < len(harness.received) < 290
    assert all(result == b"x!" or result.check(LostAnswer) for result in results)


def test_a_lost_request_is_reported_as_a_lost_answer():
    """Some callers see the connection close, others only after some silence."""
    harness = NetworkSetup(Conditions(request_loss=1.0))
    results = [harness.ask(timeout=3.0) for _ in range(50)]
    harness.world.run_for(4)
    assert all(one[0][1].check(LostAnswer) for one in results)
    times = [one[0][0] for one in results]
    assert min(times) < 0.2
    assert max(times) == SILENCE_SECONDS
    assert not harness.received


def test_a_refused_connection_is_reported_as_not_sent():
    harness = NetworkSetup()
    harness.hub.stop_listening("sim:s")
    assert harness.asked().check(NotSent)
    assert harness.world.clock.seconds() < 0.2


def test_no_call_succeeds_over_a_link_cut_in_either_direction():
    for source, target in (("c", "s"), ("s", "c")):
        harness = NetworkSetup()
        harness.hub.cut(source, target)
        results = [harness.ask() for _ in range(30)]
        harness.world.run_for(11)
        assert not any(one[0][1] == b"x!" for one in results)
        assert len(harness.received) == (0 if source == "c" else 30)
        if source == "s":
            assert not harness.received or not any(one[0][1].check(NotSent) for one in results)


def test_an_executed_request_is_never_reported_as_not_sent():
    """If only the way back is cut, the connection may be lost, but it existed."""
    harness = NetworkSetup()
    harness.hub.cut("s", "c")
    results = [harness.ask() for _ in range(60)]
    harness.world.run_for(11)
    assert len(harness.received) == 60
    assert all(one[0][1].check(LostAnswer) for one in results)


def test_calls_over_a_cut_link_are_lost_and_delay_no_later_ones():
    harness = NetworkSetup()
    harness.hub.cut("c", "s")
    for _ in range(20):
        harness.ask(b"while cut")
    harness.hub.heal()
    began = harness.world.clock.seconds()
    assert harness.asked(b"after") == b"after!"
    assert harness.world.clock.seconds() - began < 0.03
    harness.world.run_for(60)
    assert [body for _, body in harness.received] == [b"after"]


def test_a_partition_cuts_only_links_between_its_sides():
    world = World(1)
    hub = Hub(world)
    hub.partition(["a", "b"], ["c"])
    assert hub.is_cut("a", "c")
    assert hub.is_cut("c", "b")
    assert not hub.is_cut("a", "b")
    assert not hub.is_cut("a", "elsewhere")
    hub.heal()
    assert not hub.is_cut("a", "c")


def test_a_waiting_call_fails_when_the_server_dies():
    harness = NetworkSetup()
    results = harness.ask(verb="hang")
    harness.world.run_for(1)
    assert not results
    harness.hub.stop_listening("sim:s")
    harness.world.run_for(0.11)
    assert results[0][1].check(LostAnswer)


def test_a_server_that_has_stopped_sends_no_answer():
    """Neither does its successor at the same endpoint."""
    harness = NetworkSetup()
    answer = Deferred()
    harness.hub.stop_listening("sim:s")
    harness.hub.listen("sim:s", harness.server, {"echo": lambda _: answer})
    results = harness.ask()
    harness.world.run_for(1)
    harness.hub.stop_listening("sim:s")
    harness.boot()
    answer.callback(b"too late")
    harness.world.run_for(20)
    assert results[0][1].check(LostAnswer)


def test_a_crashed_host_gets_no_answer():
    harness = NetworkSetup()
    results = harness.ask()
    harness.client.clock.stop()
    harness.world.run_for(20)
    assert harness.received
    assert not results


def test_a_paused_host_handles_requests_when_it_resumes():
    """The operating system accepts connections for a stopped process."""
    harness = NetworkSetup()
    harness.server.clock.pause()
    results = harness.ask(timeout=60.0)
    harness.world.run_for(5)
    assert not harness.received
    harness.server.clock.resume()
    harness.world.run_for(1)
    assert results[0][1] == b"x!"


def test_a_silent_server_ends_long_calls():
    """The production transport sends pings, and closes a connection on which none is answered."""
    harness = NetworkSetup()
    harness.server.clock.pause()
    results = harness.ask(timeout=60.0)
    harness.world.run_for(PING_SECONDS)
    assert not results
    harness.world.run_for(PING_SECONDS + 1)
    assert results[0][1].check(LostAnswer)


@pytest.mark.slow
def test_delayed_answers_arrive_out_of_order():
    harness = NetworkSetup(LONG_REORDERING)
    results = [harness.ask(b"%d" % i) for i in range(30)]
    harness.world.run_for(6)
    times = [one[0][0] for one in results]
    assert times != sorted(times)
    assert max(times) > 0.5


def test_a_duplicate_of_a_message_arrives_twice():
    harness = NetworkSetup(Conditions(duplicate=1.0))
    harness.network.send("sim:s", "echo", b"x")
    harness.world.run_for(1)
    assert [body for _, body in harness.received] == [b"x", b"x"]


def test_a_call_that_was_executed_twice_gets_no_answer():
    """A Clerk takes "not the leader" for a definite answer, and a stream never repeats a request that was answered."""
    harness = NetworkSetup(Conditions(duplicate=1.0, silence=0.0))
    results = {body: harness.ask(body) for body in (b"%d" % number for number in range(40))}
    harness.world.run_for(1)
    executions = {body: [received for _, received in harness.received].count(body) for body in results}
    answered = {body for body, [(_, answer)] in results.items() if answer == body + b"!"}
    assert {body for body, count in executions.items() if count == 1} == answered
    assert 0 < len(answered) < len(results)


def test_a_duplicated_request_is_never_reported_as_not_sent():
    """The duplicate may arrive after a restart of the server that refused the first one."""
    harness = NetworkSetup(Conditions(duplicate=1.0, request_seconds=(0.1, 0.1)))
    harness.hub.stop_listening("sim:s")
    results = harness.ask()
    harness.world.run_for(0.15)
    harness.boot()
    harness.world.run_for(1)
    assert harness.received
    assert results[0][1].check(LostAnswer)


def test_withheld_messages_are_delivered_when_released():
    """So messages of an old term can arrive after an election."""
    harness = NetworkSetup(Conditions(withhold=1.0))
    harness.network.send("sim:s", "echo", b"old")
    assert harness.asked(b"new") == b"new!"
    harness.world.run_for(60)
    harness.hub.release_withheld()
    harness.world.run_for(1)
    assert [body for _, body in harness.received] == [b"new", b"old"]


def test_one_link_can_be_slower_than_the_others():
    harness = NetworkSetup()
    harness.hub.set_conditions("c", "s", Conditions(request_seconds=(1.0, 1.0)))
    harness.asked()
    assert harness.world.clock.seconds() > 1.0


def test_a_cancelled_call_fails_once_and_leaves_no_timer():
    harness = NetworkSetup()
    call = harness.network.call("sim:s", "hang", b"", 5.0)
    failures = []
    call.addErrback(failures.append)
    call.cancel()
    harness.world.run_for(10)
    assert failures[0].check(CancelledError)
    assert harness.client.clock.getDelayedCalls() == []


def test_an_answered_call_leaves_no_timer():
    harness = NetworkSetup()
    harness.asked()
    assert harness.client.clock.getDelayedCalls() == []


def test_an_error_of_a_handler_is_recorded_and_the_answer_lost():
    harness = NetworkSetup()
    harness.hub.stop_listening("sim:s")
    harness.hub.listen("sim:s", harness.server, {"echo": lambda _: fail(ZeroDivisionError())})
    assert harness.asked(seconds=20).check(LostAnswer)
    assert harness.hub.handler_errors[0].check(ZeroDivisionError)
    assert any(("error", "ZeroDivisionError") in event.facts for event in harness.events)


def test_closing_a_network_fails_its_calls_and_refuses_new_ones():
    harness = NetworkSetup()
    results = harness.ask(verb="hang")
    harness.world.run_for(1)
    harness.network.close()
    late = harness.ask()
    harness.network.send("sim:s", "echo", b"late")
    harness.world.run_for(1)
    assert results[0][1].check(LostAnswer)
    assert late[0][1].check(NotSent)
    assert not harness.received


def test_runs_of_one_seed_have_the_same_trace():
    def digest_of(seed):
        harness = NetworkSetup(UNRELIABLE, seed)
        for i in range(50):
            harness.ask(b"%d" % i)
        harness.world.run_for(20)
        return harness.world.trace.digest()

    assert digest_of(5) == digest_of(5) != digest_of(6)


def test_concurrent_calls_of_one_client_get_their_own_answers():
    harness = NetworkSetup(LONG_REORDERING)
    results = [harness.ask(b"%d" % i) for i in range(20)]
    harness.world.run_for(10)
    assert [one[0][1] for one in results] == [b"%d!" % i for i in range(20)]


@pytest.mark.slow
def test_ten_thousand_calls_are_all_answered_once():
    harness = NetworkSetup()
    for number in range(10_000):
        assert harness.asked(b"%d" % number) == b"%d!" % number
    assert harness.hub.traffic.served["sim:s"] == len(harness.received) == 10_000


def test_withheld_messages_can_be_released_by_sender_and_more_than_once():
    """So a message can arrive when its receiver leads again, and once more later."""
    harness = NetworkSetup()
    other = harness.hub.at(harness.world.host("other"))
    harness.hub.must_withhold = lambda source, body: body.startswith(b"old")
    harness.network.send("sim:s", "echo", b"old mine")
    other.send("sim:s", "echo", b"old theirs")
    other.send("sim:s", "echo", b"new")
    harness.world.run_for(1)
    harness.hub.release_withheld(lambda source: source == "c", twice=True, elected=True)
    harness.world.run_for(1)
    assert [body for _, body in harness.received] == [b"new", b"old mine"]
    assert harness.world.reached == {"withheld message delivered": 1}
    harness.hub.release_withheld()
    harness.world.run_for(1)
    assert sorted(body for _, body in harness.received) == [b"new", b"old mine", b"old mine", b"old theirs"]
    harness.hub.release_withheld()
    harness.world.run_for(1)
    assert len(harness.received) == 4


def test_a_dead_host_sends_nothing():
    """The rest of the turn in which it dies still runs."""
    harness = NetworkSetup()
    harness.client.clock.stop()
    harness.network.send("sim:s", "echo", b"x")
    results = harness.ask()
    harness.world.run_for(20)
    assert not harness.received
    assert not results


@pytest.mark.parametrize(("silent", "cut", "results"), [(False, False, 1), (True, False, 0), (False, True, 0)])
def test_watchers_are_notified_unless_the_power_failed_or_the_link_is_cut(silent, cut, results):
    harness, lost = NetworkSetup(), []
    harness.network.watch("sim:s", lambda: lost.append(harness.world.clock.seconds()))
    if cut:
        harness.hub.cut("s", "c")
    harness.hub.process_died(harness.server, silent)
    harness.world.run_until(lambda: False, 1.0)
    assert len(lost) == results
