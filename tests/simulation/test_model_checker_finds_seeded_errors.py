"""The model checker finds seeded errors in consensus cores, each with a short path."""

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec
import pytest

from twisted_kv.consensus.paxos import dispatch as paxos_dispatch
from twisted_kv.consensus.paxos import election as campaign
from twisted_kv.consensus.paxos.messages import Accept
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.quorum import committed_index
from twisted_kv.consensus.raft import dispatch, election, replication
from twisted_kv.consensus.raft.messages import Append, AppendAck, HeartbeatAck, VoteRequest
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import NOBODY, Entry, HardState, Ready
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, Disk, PaxosAdapter, RaftAdapter
from twisted_kv.simulation.cores.model_checker.engine import Path, explore, replay
from twisted_kv.simulation.cores.model_checker.model import ClusterModel

pytestmark = pytest.mark.pure


def find_path(
    core: CoreAdapter,
    budgets: Mapping[str, int],
    disks: Mapping[int, Disk] | None = None,
    first_steps: Sequence[Any] = (),
) -> Path:
    """Return a shortest path to the seeded error, after a check that it can be repeated and that no step can be
    removed.

    Args:
        first_steps: steps before the search begins.
    """
    model = ClusterModel(core, budgets, disks=disks)
    start = replay(model, first_steps)
    assert start is not None and not start.text
    search = explore(model, clock=time.process_time, seconds=60, start=start.last)
    assert search.path is not None, search.text
    path = search.path
    again = replay(model, path.model_steps, start.last)
    assert again is not None and again.text == path.text
    for place in range(len(path.model_steps)):
        shorter = replay(model, (*path.model_steps[:place], *path.model_steps[place + 1 :]), start.last)
        assert shorter is None or not shorter.text
    return path


def replace_handler(monkeypatch: pytest.MonkeyPatch, kind: type, handler: Any) -> None:
    """Replace the handler of a message for all roles that do not ignore it."""
    row = dispatch.ROUTES[kind]
    changed = {role: handler if old is not dispatch._ignore else old for role, old in row.handlers.items()}
    monkeypatch.setitem(dispatch.ROUTES, kind, row._replace(handlers=changed))


def test_voting_twice_in_a_term(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft §5.2: one vote per term."""

    def answer(state: Any, role: Any, message: Any) -> None:
        if not isinstance(role, dispatch.Leader):
            state.vote = NOBODY
        election.handle_vote_request(state, role, message)

    replace_handler(monkeypatch, VoteRequest, answer)
    path = find_path(RaftAdapter(), {"elections": 2})
    assert path.text.startswith("one vote per term: ")


def test_a_vote_without_a_save() -> None:
    """Raft Figure 2."""

    class Forgets(RaftNode):
        def advance(self, ready: Ready) -> None:
            super().advance(ready)
            self._saved = HardState(self.state.term, self.state.vote)

        def ready(self) -> Ready | None:
            ready = super().ready()
            if ready is None or ready.hard_state is None:
                return ready
            changed = msgspec.structs.replace(ready, hard_state=HardState(ready.hard_state.term))
            self._outstanding = changed
            return changed

    path = find_path(RaftAdapter(Forgets), {"elections": 1})
    assert path.text.startswith("saved before sent: ")


def test_messages_sent_before_the_save() -> None:
    """Raft Figure 2: votes and acknowledgments must wait for the save."""

    class Hasty(RaftNode):
        def _split_outbox(self) -> Any:
            early, late = super()._split_outbox()
            return (*early, *late), ()

    path = find_path(RaftAdapter(Hasty), {"elections": 1, "stalls": 1})
    assert path.text.startswith("saved before sent: ")


@pytest.mark.long
def test_committing_an_entry_of_an_older_term_by_counting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft Figure 8. The search begins when the entry of term 1 is about to be replicated in term 3."""

    def advance_commit(state: Any, role: Any) -> None:
        acked = {node: peer.match for node, peer in role.peers.items()}
        acked[state.node] = state.log.saved
        state.commit = max(state.commit, committed_index(acked, state.voters))

    monkeypatch.setattr(replication, "advance_commit", advance_commit)
    disks = {
        1: Disk(HardState(2, 3), entries=(Entry(1, 1),)),
        2: Disk(HardState(2, 3)),
        3: Disk(HardState(2, 3), entries=(Entry(1, 2),)),
    }
    path = find_path(RaftAdapter(append_bytes_max=1), {"elections": 2}, disks)
    assert path.text.startswith(("leader completeness: ", "committed never lost: ", "state machine safety: "))


def test_a_log_not_truncated_at_a_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft §5.3."""

    def take(state: Any, role: Any, message: Any) -> None:
        covered = message.prev_index + len(message.entries)
        replication.record_leader_contact(state, role, message.sender)
        if message.prev_index <= state.log.last:
            state.log.append([entry for entry in message.entries if entry.index > state.log.last])
            state.commit = max(state.commit, min(message.commit, covered))
            state.outbox.append(AppendAck(state.node, message.sender, state.term, covered))

    replace_handler(monkeypatch, Append, take)
    disks = {1: Disk(HardState(1, 1), entries=(Entry(1, 1),)), 2: Disk(HardState(2, 3)), 3: Disk(HardState(2, 3))}
    path = find_path(RaftAdapter(), {"elections": 1, "proposals": 1}, disks)
    assert path.text.startswith(("state machine safety: ", "committed never lost: ", "log matching: "))


READS = {"elections": 2, "proposals": 1, "reads": 1}


@pytest.fixture(scope="module")
def deposed() -> Sequence[Any]:
    """Return steps to a state in which a command was acknowledged, and an older leader does not know its successor."""
    model, begin = ClusterModel(RaftAdapter(), READS), []
    for goal in (
        lambda state: model.history(state).committed != (),
        lambda state: len(model.history(state).leaders) == 2,
        lambda state: model.history(state).read_index_min > 0,
    ):
        start = replay(model, begin)
        assert start is not None
        is_reached = partial(both_lead_or_none, model, goal)
        path = explore(model, clock=time.process_time, seconds=60, start=start.last, goal=is_reached).path
        assert path is not None
        begin += path.model_steps
    return begin


def both_lead_or_none(model: ClusterModel, goal: Callable[[bytes], bool], state: bytes) -> bool:
    return goal(state) and sum(view.is_leader for view in model.views(state)) == len(model.history(state).leaders)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["no quorum asked", "an older answer counted"])
def test_a_read_without_confirmation(monkeypatch: pytest.MonkeyPatch, fault: str, deposed: Sequence[Any]) -> None:
    """An answer that was sent before the read began does not confirm it."""

    def confirm(state: Any, role: Any) -> None:
        state.confirmed_reads += role.reads.confirm(role.reads.round)

    def count(state: Any, role: Any, message: Any) -> None:
        # Treat any answer as an answer to the newest round.
        replication.handle_heartbeat_ack(state, role, msgspec.structs.replace(message, round=role.reads.round))

    if fault == "no quorum asked":
        monkeypatch.setattr(replication, "confirm_reads", confirm)
    else:
        replace_handler(monkeypatch, HeartbeatAck, count)
    path = find_path(RaftAdapter(), READS, first_steps=deposed)
    assert path.text.startswith("read linearizability: ")
    assert path.descriptions[-1].startswith("1 gets read 1") or "1 receives HeartbeatAck" in path.descriptions[-1]


# ── Paxos ──────────────────────────────────────────────────────────────────────────────────────────

V1_CHOSEN = {1: Disk(HardState(1001), entries=(Entry(1, 1001, (b"v1",)),)), 2: Disk(HardState(1001))}
"""S1 has accepted a value. Once S2 has accepted it too, it is chosen."""


@pytest.mark.long
def test_a_proposer_that_adopts_no_values(monkeypatch: pytest.MonkeyPatch) -> None:
    """Paxos Made Simple §2.2, P2c: it ignores the accepted values in promises."""

    def forget(state: Any, role: Any, message: Any) -> None:
        campaign.handle_promise(state, role, msgspec.structs.replace(message, entries=()))

    row = paxos_dispatch.ROUTES[paxos_dispatch.Promise]
    handlers = {role: forget if rule is campaign.handle_promise else rule for role, rule in row.handlers.items()}
    monkeypatch.setitem(paxos_dispatch.ROUTES, paxos_dispatch.Promise, row._replace(handlers=handlers))
    path = find_path(PaxosAdapter(), {"elections": 2}, V1_CHOSEN)
    assert path.text.startswith(("state machine safety: ", "leader completeness: ", "committed never lost: "))


@pytest.mark.slow
def test_an_acceptor_that_accepts_lower_ballots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Paxos Made Simple §2.2, P1a."""
    original = paxos_dispatch._apply_ballot_rules

    def lower_ballot(state: Any, row: Any, message: Any) -> bool:
        if isinstance(message, Accept) and message.ballot < state.ballot:
            state.ballot = message.ballot
        return original(state, row, message)

    monkeypatch.setattr(paxos_dispatch, "_apply_ballot_rules", lower_ballot)
    path = find_path(PaxosAdapter(), {"elections": 2})
    assert path.text.startswith(("term monotonic: ", "saved before sent: "))


def test_promises_sent_before_the_save() -> None:
    """Paxos Made Simple §2.5: after a crash, the acceptor does not know its promise."""

    class Hasty(PaxosNode):
        def _split_outbox(self) -> Any:
            early, late = super()._split_outbox()
            return (*early, *late), ()

    path = find_path(PaxosAdapter(Hasty), {"elections": 1, "stalls": 1})
    assert path.text.startswith("saved before sent: ")
