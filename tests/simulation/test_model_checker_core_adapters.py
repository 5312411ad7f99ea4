"""Claims of the core adapters that the model checker relies on: the fields that they leave out have no effect."""

import time

import pytest

from twisted_kv.consensus.paxos.messages import Accept, Accepted, Prepare, PrePromiseRequest, Promise
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import Entry, HardState, Position, Restored, Role
from twisted_kv.simulation.cores.model_checker.core_adapters import (
    CORE_ADAPTERS,
    ELECTION_TICKS,
    CoreAdapter,
    CoreView,
    Disk,
    PaxosAdapter,
    RaftAdapter,
)
from twisted_kv.simulation.cores.model_checker.engine import exhaust
from twisted_kv.simulation.cores.model_checker.freeze import freeze, thaw
from twisted_kv.simulation.cores.model_checker.model import ClusterModel
from twisted_kv.simulation.cores.model_checker.node import EventRunner, Node, Reaction

pytestmark = pytest.mark.pure


class RecordingCluster(ClusterModel):
    """Records every state that the search checks."""

    def find_violation(self, state: bytes) -> str:
        self.__dict__.setdefault("judged", []).append(state)
        return super().find_violation(state)


@pytest.fixture(scope="module", params=["raft", "paxos"])
def core(request: pytest.FixtureRequest) -> CoreAdapter:
    return CORE_ADAPTERS[request.param]


@pytest.fixture(scope="module")
def nodes_with_messages(core: CoreAdapter) -> list[tuple[Node, frozenset[object]]]:
    """Return states of nodes that occur, each with the messages sent to the node in any of them."""
    model = RecordingCluster(core, {"elections": 1, "reads": 1})
    assert exhaust(model, clock=time.process_time).exhausted
    nodes: dict[Node, set[object]] = {}
    for state in model.__dict__["judged"]:
        for node in model.nodes(state):
            nodes.setdefault(node, set()).update(it for it in model.sent(state) if it.to == node.node)
    return [(node, frozenset(mail)) for node, mail in nodes.items()]


def with_ticks(node: Node, elapsed: int, silent: int) -> Node:
    """Return the node with other tick counters."""
    core = thaw(node.core)
    core.state.elapsed = elapsed
    role = core.state.role
    if role.public_role is Role.LEADER:
        for peer in role.peers.values():
            peer.silent_ticks = silent
    return node._replace(core=freeze(core, {}))


@pytest.mark.long
def test_fields_with_ticks_have_no_effect(
    core: CoreAdapter, nodes_with_messages: list[tuple[Node, frozenset[object]]]
) -> None:
    """Up to ELECTION_TICKS, a message has the same effect at any time; after that, the effect of a "late" one."""
    runner = EventRunner(core, frozenset({1, 2, 3}))

    def outcome(node: Node, kind: str, message: object) -> Reaction:
        return runner.react(node, (kind, message), False)

    tried = 0
    for node, mail in nodes_with_messages[::3]:
        leads = thaw(node.core).state.role.public_role is Role.LEADER
        for message in mail:
            fresh = outcome(node, "step", message)
            for ticks in (1, ELECTION_TICKS - 1):
                assert outcome(with_ticks(node, ticks, ticks), "step", message) == fresh
            if not leads:
                late = outcome(node, "late", message)
                # Messages that it sends only because of the time do not count.
                sent_by_time = runner.react(node, ("elapse", "late"), False).messages
                for ticks in (ELECTION_TICKS, 2 * ELECTION_TICKS - 2):
                    other = outcome(with_ticks(node, ticks, 0), "step", message)
                    assert other._replace(messages=()) == late._replace(messages=())
                    assert set(other.messages) - set(sent_by_time) == set(late.messages) - set(sent_by_time)
            tried += 1
    assert tried > 200


def test_elapse_has_the_effect_of_its_name() -> None:
    kind = CORE_ADAPTERS["raft"]
    core = kind.make_core(1, frozenset({1, 2, 3}), Restored(), 0)
    assert isinstance(core, RaftNode)
    assert not kind.pass_time(core, "heartbeat") and not kind.pass_time(core, "silence")
    assert kind.pass_time(core, "late") and core.status().role.value == "follower"
    assert kind.pass_time(core, "timeout") and core.status().role.value == "candidate"


def test_the_visible_state_contains_the_whole_log() -> None:
    runner = EventRunner(RaftAdapter(), frozenset({1}))
    node = runner.react(runner.start(1, Disk()), ("elapse", "timeout"), False).node
    node = runner.react(node, ("propose", b"1"), False).node
    view = RaftAdapter().view_of(thaw(node.core))
    assert view.is_leader and view.commit == 2 and [entry.commands for entry in view.entries] == [(), (b"1",)]


@pytest.mark.slow
def test_proposals_in_flight_affect_only_what_is_sent_again() -> None:
    """With other proposals in flight, a leader changes in the same way, and sends no new proposals."""
    model = RecordingCluster(PaxosAdapter(), {"elections": 1, "proposals": 1})
    exhaust(model, clock=time.process_time, cost_max=1)
    runner, tried, resent = EventRunner(PaxosAdapter(), frozenset({1, 2, 3})), 0, 0
    for state in model.__dict__["judged"][::7]:
        mail = model.sent(state)
        proposed = {entry for it in mail if isinstance(it, Accept) for entry in it.entries}
        for node in model.nodes(state):
            core = thaw(node.core)
            if core.state.role.public_role is not Role.LEADER:
                continue
            for peer in core.state.role.peers.values():
                peer._in_flight.append((1, 10))
                peer._place = (1, 1)
            busy = node._replace(core=freeze(core, {}))
            for message in [it for it in mail if it.to == node.node]:
                fresh, other = (runner.react(it, ("step", message), False) for it in (node, busy))
                assert fresh.node == other.node
                more = set(other.messages) - set(fresh.messages)
                assert all(isinstance(it, Accept) and proposed.issuperset(it.entries) for it in more)
                tried, resent = tried + 1, resent + bool(more)
    assert tried > 100 and resent > 0


@pytest.mark.parametrize(
    ("message", "disk", "problem"),
    [
        (PrePromiseRequest(1, 2, 3001), Disk(HardState(1001)), ""),
        (Prepare(1, 2, 3001, 1, False), Disk(HardState(1001)), "1 sends ballot 3001"),
        (Accepted(1, 2, 1002, (2,), 0), Disk(HardState(1002)), "1 accepts slot 2"),
        (Accepted(1, 2, 1002, (2,), 0), Disk(HardState(1002), Position(2, 1002)), ""),
        (Accepted(1, 2, 1002, (2,), 0), Disk(HardState(1002), entries=(Entry(2, 1002),)), ""),
        (Promise(1, 2, 1002, 0, Position(), 0, 1, (Entry(1, 5),)), Disk(HardState(1002)), "1 accepts slot 1"),
    ],
)
def test_paxos_messages_that_promise_unsaved_state(message: object, disk: Disk, problem: str) -> None:
    assert PaxosAdapter().find_unsaved_promise(message, disk).startswith(problem)
    assert bool(PaxosAdapter().find_unsaved_promise(message, disk)) == bool(problem)


def test_paxos_keeps_slots_after_an_installed_snapshot() -> None:
    disk = Disk(HardState(1), entries=(Entry(1, 1), Entry(3, 1)))
    rows = Position(2, 1)
    assert RaftAdapter().install_snapshot(disk, rows) == Disk(HardState(1), rows)
    assert PaxosAdapter().install_snapshot(disk, rows) == Disk(HardState(1), rows, (Entry(3, 1),))


def test_a_log_fits_a_snapshot_if_it_has_all_entries_before_it() -> None:
    """In Paxos, slots before an accepted one may be missing or have another value, unless they are known to be
    chosen."""
    rows, entries = Position(2, 1), (Entry(1, 1), Entry(2, 1))
    for chosen, by_paxos in ((0, False), (1, False), (2, True)):
        disk = Disk(HardState(1, chosen), entries=entries)
        assert (RaftAdapter().log_fits(disk, rows), PaxosAdapter().log_fits(disk, rows)) == (True, by_paxos)
    for core in CORE_ADAPTERS.values():
        assert core.log_fits(Disk(HardState(1), rows), rows)
        assert not core.log_fits(Disk(HardState(1), entries=entries[:1]), rows)


def test_contradictions_between_two_logs() -> None:
    """Log matching in Raft; one value per slot and ballot in Paxos, where earlier slots may differ."""

    def view(*entries: Entry) -> CoreView:
        return CoreView(False, 1, 0, Position(), entries)

    one, other = view(Entry(1, 1), Entry(2, 3)), view(Entry(1, 2), Entry(2, 3))
    assert RaftAdapter().find_contradiction(one, other).startswith("log matching: ")
    assert PaxosAdapter().find_contradiction(one, other) == ""
    assert PaxosAdapter().find_contradiction(one, view(Entry(2, 3, (b"1",)))).startswith("one value per ballot: ")
    for core in CORE_ADAPTERS.values():
        assert core.find_contradiction(one, view(Entry(1, 1))) == ""
