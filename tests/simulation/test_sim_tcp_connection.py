"""The two ends of a simulated connection: what a protocol can rely on, and how faults affect its data."""

import pytest
from twisted.internet.error import ConnectionAborted, ConnectionDone, ConnectionLost, TCPTimedOutError

from tests.simulation.tcp_harness import LARGE, TcpSetup
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.tcp_reactor import GIVE_UP_SECONDS, WINDOW_BYTES


@pytest.fixture
def harness():
    return TcpSetup()


def test_bytes_arrive_in_order_and_in_pieces_of_any_size(harness: TcpSetup):
    here, there = harness.connected()
    for start in range(0, 60_000, 1_000):
        here.transport.write(LARGE[start : start + 1_000])
        harness.world.run_for(0.0005)
    assert harness.until(lambda: there.text == LARGE[:60_000])
    assert len({len(piece) for piece in there.heard}) > 3


def test_both_sides_can_send_at_once(harness: TcpSetup):
    here, there = harness.connected()
    here.transport.write(LARGE)
    there.transport.writeSequence([LARGE[:1_000], LARGE[1_000:]])
    assert harness.until(lambda: there.text == LARGE and here.text == LARGE)


def test_a_producer_is_paused_until_the_other_side_reads(harness: TcpSetup):
    here, there = harness.connected()
    here.transport.registerProducer(here, True)
    there.transport.pauseProducing()
    here.transport.write(LARGE[: WINDOW_BYTES + 200_000])
    harness.world.run_for(5)
    assert here.paused == [True]
    assert there.text == b""
    there.transport.resumeProducing()
    assert harness.until(lambda: there.text == LARGE[: WINDOW_BYTES + 200_000])
    assert here.paused == [True, False]


def test_closing_with_unread_data_resets_the_connection(harness: TcpSetup):
    here, there = harness.connected()
    there.transport.pauseProducing()
    here.transport.write(LARGE)
    harness.world.run_for(5)
    there.transport.loseConnection()
    assert harness.until(lambda: here.reason)
    assert harness.served[0].text == b""


def test_written_data_arrives_before_the_close(harness: TcpSetup):
    here, there = harness.connected()
    here.transport.write(LARGE)
    here.transport.loseConnection()
    assert harness.until(lambda: there.reason)
    assert (there.text, there.reason, here.reason) == (LARGE, ConnectionDone, ConnectionDone)


def test_an_abort_ends_both_sides_and_stops_the_producer(harness: TcpSetup):
    here, there = harness.connected()
    here.transport.registerProducer(here, True)
    here.transport.abortConnection()
    assert here.reason is None, "connectionLost is called in a later turn"
    assert harness.until(lambda: there.reason)
    assert (here.reason, there.reason, here.stopped) == (ConnectionAborted, ConnectionLost, True)
    here.transport.write(b"x")


def test_data_over_a_cut_link_arrives_if_the_link_is_restored_in_time(harness: TcpSetup):
    here, there = harness.connected()
    harness.hub.cut("c", "s")
    here.transport.write(b"late")
    harness.world.run_for(GIVE_UP_SECONDS[0] - 0.5)
    assert there.text == b""
    there.transport.write(b"the other way")
    assert harness.until(lambda: here.text == b"the other way", 1)
    harness.hub.heal()
    assert harness.until(lambda: there.text == b"late", 3)


def test_a_sender_over_a_cut_link_gives_up_and_the_other_side_notices_when_it_sends(harness: TcpSetup):
    here, there = harness.connected()
    harness.hub.cut("c", "s")
    here.transport.write(b"lost")
    assert harness.until(lambda: here.reason, GIVE_UP_SECONDS[1] + 5)
    assert here.reason is TCPTimedOutError
    harness.hub.heal()
    harness.world.run_for(60)
    assert there.reason is None, "it does not know that the connection is gone"
    there.transport.write(b"anybody?")
    assert harness.until(lambda: there.reason, 1)
    assert (there.reason, there.text) == (ConnectionLost, b"")


def test_one_direction_can_be_frozen_and_thawed(harness: TcpSetup):
    here, there = harness.connected()
    harness.streams.freeze("c", "s")
    here.transport.write(b"old")
    there.transport.write(b"x")
    harness.world.run_for(30)
    assert (there.text, here.text, here.reason) == (b"", b"x", None)
    assert harness.streams.thaw(lambda name: name == "s") == 0
    assert harness.streams.thaw() == 1
    assert harness.until(lambda: there.text == b"old", 1)


def test_frozen_data_of_a_dead_process_still_arrives(harness: TcpSetup):
    here, there = harness.connected()
    harness.streams.freeze("s", "c")
    there.transport.write(b"last words")
    harness.world.run_for(1)
    harness.die()
    harness.world.run_for(1)
    harness.streams.thaw()
    assert harness.until(lambda: here.reason, 1)
    assert here.text == b"last words"


def close_reasons(conditions):
    """Return why connections ended over which much was sent. Checks that the received data is in order."""
    reasons = []
    for seed in range(10):
        harness = TcpSetup(conditions, seed)
        here, there = harness.connected()
        for number in range(100):
            here.transport.write(b"%04d" % number)
            harness.world.run_for(0.02)
        assert there.text == b"".join(b"%04d" % number for number in range(len(there.text) // 4))
        reasons.append(here.reason)
    return reasons


def test_loss_and_duplicates_break_some_connections():
    assert set(close_reasons(Conditions())) == {None}
    assert set(close_reasons(Conditions(request_loss=0.2, duplicate=0.2))) == {None, ConnectionLost}


def test_withheld_messages_freeze_connections_and_break_none():
    assert set(close_reasons(Conditions(withhold=0.5))) == {None}
    harness = TcpSetup(Conditions(withhold=1.0))
    here, there = harness.connected()
    for _ in range(200):
        here.transport.write(b"x")
        harness.world.run_for(0.02)
    assert len(there.text) < 200
    while len(there.text) < 200:
        assert harness.streams.thaw()
        harness.world.run_for(1)


def test_data_over_a_slow_link_is_delayed(harness: TcpSetup):
    here, there = harness.connected()
    harness.hub.set_conditions("c", "s", Conditions(request_seconds=(0.5, 0.6)))
    here.transport.write(b"x")
    assert not harness.until(lambda: there.text, 0.4)
    assert harness.until(lambda: there.text, 0.3)
