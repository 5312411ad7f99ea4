"""A leader's replication state of one peer: probe, stream, snapshot."""

from twisted_kv.consensus.raft.progress import Progress, ReplicationMode


def streaming(match=10):
    peer = Progress(match + 1)
    peer.on_sent(match, 0)
    peer.on_ack(match, 0)
    assert peer.mode is ReplicationMode.STREAM
    return peer


def test_a_probe_sends_one_message_at_a_time():
    peer = Progress(5)
    assert peer.may_send(4, 9, 9), "even without entries, to find the last match"
    peer.on_sent(9, 100)
    assert not peer.may_send(20, 9, 900)
    assert peer.next == 5, "a probe does not advance it"


def test_a_stream_is_limited_in_messages_and_bytes():
    """Thesis §10.2.1."""
    peer = streaming()
    assert not peer.may_send(10, 2, 100), "up to date: nothing to send"
    peer.on_sent(11, 60)
    assert peer.next == 12 and peer.may_send(15, 2, 100)
    peer.on_sent(12, 10)
    assert not peer.may_send(15, 2, 100), "two messages"
    assert peer.on_ack(11, 0) and peer.match == 11 and peer.may_send(15, 2, 100)
    peer.on_sent(13, 90)
    assert not peer.may_send(15, 9, 100), "a hundred bytes"
    assert peer.on_ack(13, 0) and peer.may_send(15, 1, 1)


def test_an_old_answer_changes_nothing():
    peer = streaming(10)
    peer.on_sent(12, 5)
    assert not peer.on_ack(3, 0)
    assert (peer.match, peer.next) == (10, 13)
    assert not peer.is_current_refusal(9) and not peer.is_current_refusal(10)
    assert peer.is_current_refusal(12)


def test_a_repeated_refusal_does_not_probe_twice():
    peer = streaming(10)
    peer.on_sent(20, 5)
    assert peer.is_current_refusal(20)
    peer.probe(15)
    peer.on_sent(16, 5)
    assert not peer.is_current_refusal(20) and peer.is_current_refusal(14)
    peer.probe(3)
    assert peer.next == 11, "never at or below the last match"


def test_a_refusal_during_a_snapshot_is_ignored():
    peer = Progress(5)
    peer.await_snapshot()
    assert not peer.is_current_refusal(4)


def test_a_snapshot_ends_when_the_peer_reaches_the_boundary():
    peer = Progress(5)
    peer.await_snapshot()
    assert peer.on_ack(20, boundary=30)
    assert peer.mode is ReplicationMode.SNAPSHOT and not peer.may_send(40, 9, 9)
    assert peer.on_ack(30, boundary=30)
    assert peer.mode is ReplicationMode.STREAM and peer.next == 31


def test_an_answered_heartbeat_allows_another_probe():
    for peer in (Progress(5), streaming()):
        peer.on_unreachable()
        peer.on_sent(9, 9)
        assert not peer.may_send(9, 9, 9)
        assert not peer.on_heartbeat_ack() and peer.may_send(9, 9, 9)


def test_an_append_in_flight_over_two_answered_heartbeats_may_be_lost():
    """A peer that only answers late must not cause more messages."""
    peer = streaming(10)
    assert not peer.on_heartbeat_ack()
    peer.on_sent(11, 1)
    assert not peer.on_heartbeat_ack()
    peer.on_ack(11, 0)
    peer.on_sent(12, 1)
    assert not peer.on_heartbeat_ack(), "not the one of the last heartbeat"
    assert peer.on_heartbeat_ack()


def test_an_unreachable_peer_is_probed_from_its_last_match():
    peer = streaming(10)
    peer.on_sent(20, 5)
    peer.on_unreachable()
    assert (peer.mode, peer.next, peer.paused) == (ReplicationMode.PROBE, 11, True)
