"""The network between consensus cores delivers messages late, twice, out of order or never."""

from random import Random

from twisted_kv.consensus.raft.messages import AppendAck, Heartbeat, HeartbeatAck
from twisted_kv.simulation.cores.fuzzer.network import CoreNetwork


def heartbeat(round: int, to: int = 2, term: int = 1) -> Heartbeat:
    return Heartbeat(1, to, term, 0, round)


def make_network(turn: int = 1) -> CoreNetwork:
    network = CoreNetwork(Random(5))
    network.turn = turn
    return network


def received(network: CoreNetwork, turn: int, paused: tuple[int, ...] = ()) -> list[object]:
    network.turn = turn
    return list(network.receive(paused))


def test_messages_arrive_after_their_delay() -> None:
    network = make_network()
    network.post(heartbeat(1))
    assert received(network, 1) == [heartbeat(1)]
    assert received(network, 1) == []
    network.delays = (2,)
    network.post(heartbeat(2))
    assert [received(network, turn) for turn in (1, 2, 3)] == [[], [], [heartbeat(2)]]


def test_messages_sent_between_two_turns_arrive_in_the_next() -> None:
    network = make_network()
    network.post(heartbeat(1))
    assert received(network, 2) == [heartbeat(1)]


def test_messages_sent_during_the_delivery_arrive_in_the_same_turn() -> None:
    network = make_network()
    network.post(heartbeat(1))
    seen = []
    for message in network.receive(()):
        seen.append(message.round)
        if message.round < 3:
            network.post(heartbeat(message.round + 1))
    assert seen == [1, 2, 3]


def test_a_link_is_cut_in_one_direction() -> None:
    network = make_network()
    network.cut = {(1, 2)}
    network.post(heartbeat(1))
    network.post(HeartbeatAck(2, 1, 1, 1))
    network.post(heartbeat(2, to=-2))
    assert received(network, 1) == [HeartbeatAck(2, 1, 1, 1)]


def test_messages_to_paused_members_wait() -> None:
    network = make_network()
    network.post(heartbeat(1))
    assert received(network, 1, (2,)) == []
    assert received(network, 2) == [heartbeat(1)]


def test_messages_are_lost_and_duplicated() -> None:
    network = make_network()
    network.loss = 1.0
    network.post(heartbeat(1))
    network.loss, network.duplicate = 0.0, 1.0
    network.post(heartbeat(2))
    assert [message for turn in range(1, 13) for message in received(network, turn)] == [heartbeat(2), heartbeat(2)]


def test_withheld_messages_are_released_or_dropped() -> None:
    released = []
    network = CoreNetwork(Random(5), lambda: released.append(1))
    network.withheld_kinds = (Heartbeat,)
    for round in range(20):
        network.post(heartbeat(round))
    network.post(AppendAck(2, 1, 1, 1))
    assert received(network, 0) == [AppendAck(2, 1, 1, 1)]
    network.release_withheld()
    late = [message for turn in range(6) for message in received(network, turn)]
    assert len(late) == len(released) >= 10
    network.drop_withheld()
    network.release_withheld()
    assert not [message for turn in range(6, 12) for message in received(network, turn)]


def test_kinds_of_messages_are_withheld_from_one_receiver() -> None:
    network = make_network()
    network.withheld_from = {2: (Heartbeat,), 3: ()}
    for message in (heartbeat(1), heartbeat(1, to=4), HeartbeatAck(1, 3, 1, 1), AppendAck(1, 2, 1, 1)):
        network.post(message)
    assert sorted(map(str, received(network, 1))) == sorted(map(str, [heartbeat(1, to=4), AppendAck(1, 2, 1, 1)]))


def test_old_messages_are_delivered_again() -> None:
    network = make_network()
    for term in (1, 2):
        network.post(heartbeat(1, term=term))
    network.post(AppendAck(1, 2, 1, 9))
    received(network, 1)
    assert network.kinds_sent(2) == {Heartbeat: 2, AppendAck: 1}
    assert network.replay(2, lambda message: message.term == 2) == 1
    assert received(network, 1) == [heartbeat(1, term=2)]
    assert network.replay(1, lambda message: True) == 0
