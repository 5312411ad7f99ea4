"""Simulated TCP: connecting and listening, and what happens to connections when processes pause, die and restart."""

import pytest
from twisted.internet.endpoints import clientFromString
from twisted.internet.error import CannotListenError, ConnectionDone, ConnectionLost, ConnectionRefusedError
from twisted.internet.protocol import Factory

from tests.simulation.tcp_harness import LARGE, RecordingProtocol, TcpSetup


@pytest.fixture
def harness():
    return TcpSetup()


def test_a_connection_to_a_closed_port_is_refused(harness: TcpSetup):
    harness.port.stopListening()
    results = harness.dial()
    assert harness.until(lambda: results)
    assert results[0].check(ConnectionRefusedError)


def test_a_port_can_be_used_again_after_it_is_closed(harness: TcpSetup):
    with pytest.raises(CannotListenError):
        harness.streams.reactor(harness.server).listenTCP(7, Factory())
    harness.port.stopListening()
    harness.listen()


def test_a_factory_without_a_protocol_closes_the_connection(harness: TcpSetup):
    harness.accept = lambda: None
    harness.port.factory.buildProtocol = lambda address: None
    results = harness.dial()
    assert harness.until(lambda: results)
    assert harness.until(lambda: results[0].reason) and results[0].reason is ConnectionDone


def test_a_cancelled_attempt_ends_at_once_and_leaves_nothing(harness: TcpSetup):
    harness.hub.cut("s", "c")
    results = []
    attempt = clientFromString(harness.reactor, "tcp:s:7").connect(Factory.forProtocol(RecordingProtocol))
    attempt.addBoth(results.append)
    harness.world.run_for(1)
    attempt.cancel()
    assert results
    harness.hub.heal()
    assert harness.until(lambda: harness.served and harness.served[0].reason)
    assert harness.streams.sockets_of(harness.client) == harness.streams.sockets_of(harness.server) == []


def test_an_attempt_over_a_cut_link_succeeds_if_the_link_is_restored_in_time(harness: TcpSetup):
    harness.hub.cut("c", "s")
    results = harness.dial()
    harness.world.run_for(2)
    assert not results
    harness.hub.heal()
    assert harness.until(lambda: results, 3)
    harness.hub.cut("c", "s")
    late = harness.dial()
    assert harness.until(lambda: late, 31)
    assert late[0].getErrorMessage().startswith("User timeout")


def test_the_sockets_of_a_dead_process_are_closed(harness: TcpSetup):
    here, there = harness.connected()
    there.transport.write(b"said in the last turn")
    harness.die()
    assert harness.until(lambda: here.reason)
    assert (here.reason, here.text) == (ConnectionDone, b""), "data that was not sent yet is lost"
    assert there.reason is None, "the process no longer exists"
    results = harness.dial()
    assert harness.until(lambda: results)
    assert results[0].check(ConnectionRefusedError)


def test_a_host_without_power_answers_nothing_until_it_boots(harness: TcpSetup):
    here, _ = harness.connected()
    harness.die(silent=True)
    here.transport.write(b"anybody?")
    results = harness.dial()
    harness.world.run_for(2)
    assert here.reason is None
    assert not results
    harness.boot()
    assert harness.until(lambda: here.reason and results, 3)
    assert here.reason is ConnectionLost
    assert not hasattr(results[0], "check"), "the new process accepts the old attempt"


def test_a_paused_process_accepts_connections_and_reads_nothing(harness: TcpSetup):
    harness.server.clock.pause()
    results = harness.dial()
    assert harness.until(lambda: results, 1)
    results[0].transport.write(b"x")
    harness.world.run_for(5)
    assert not harness.served
    harness.server.clock.resume()
    assert harness.until(lambda: harness.served and harness.served[0].text == b"x", 1)


def test_a_reactor_lists_only_its_own_pending_calls():
    harness = TcpSetup()
    done = []
    harness.client.clock.callLater(1, done.append, "scheduled on the clock of the host")
    for number in range(300):
        harness.reactor.callLater(number % 3, done.append, number)
    left = harness.reactor.callLater(9, done.append, "late")
    harness.reactor.callLater(9, done.append, "never").cancel()
    harness.world.run_for(5)
    assert len(done) == 301
    assert harness.reactor.getDelayedCalls() == [left]


def test_runs_of_one_seed_have_the_same_trace():
    def digest(seed):
        harness = TcpSetup(seed=seed)
        here, there = harness.connected()
        here.transport.write(LARGE)
        assert harness.until(lambda: there.text == LARGE)
        return harness.world.trace.digest()

    assert digest(1) == digest(1) != digest(2)
