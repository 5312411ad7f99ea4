"""Leadership transfer to another voter without an election timeout.

Source: Ongaro's thesis §3.10. The leader waits until the target's log equals its own, and asks it to campaign.
"""

from twisted_kv.consensus.leadership import start_transfer
from twisted_kv.consensus.raft.messages import TimeoutNow
from twisted_kv.consensus.raft.roles import Leader
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.types import TransferLeadership


def start(state: State, event: TransferLeadership) -> None:
    """Start a transfer, and complete it immediately if the target has all entries."""
    if start_transfer(state, event) and isinstance(state.role, Leader):
        finish_if_caught_up(state, state.role)


def finish_if_caught_up(state: State, role: Leader) -> None:
    """Once the target has all entries, ask it to campaign. It is asked only once."""
    current = role.transfer
    if current is None or current.was_sent or role.batch or role.peers[current.to].match < state.log.last:
        return
    current.was_sent = True
    state.outbox.append(TimeoutNow(state.node, current.to, state.term))
