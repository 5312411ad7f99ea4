"""The combined history of all nodes, and the checks that depend on it.

Election safety, leader completeness and state machine safety are defined in Raft Figure 3, and reads follow the Raft
thesis §6.4. In addition, a majority of the disks must always have all committed entries. All of them hold for Paxos
too, with ballots as terms (Paxos Made Simple §2, P2c). Rules for a single node are checked in ``node``.
"""

from collections.abc import Sequence
from typing import NamedTuple

from twisted_kv.consensus.quorum import majority
from twisted_kv.consensus.types import Entry
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, CoreView, Disk


class TermLeader(NamedTuple):
    """The leader of a term."""

    term: int
    node: int


class ConsensusHistory(NamedTuple):
    """What has happened so far across all nodes: leaders, commits and reads. It only grows.

    Attributes:
        leaders: all leaders, by term.
        committed: all committed entries from index 1, as ``CoreAdapter.common_part`` returns them.
        commit_terms: for each of them, the term in which a node first knew that it is committed.
        read_index_min: a read that begins now must not be answered from a state before this index.
        reads: token and ``read_index_min`` of each read that has begun.
    """

    leaders: tuple[TermLeader, ...] = ()
    committed: tuple[Entry, ...] = ()
    commit_terms: tuple[int, ...] = ()
    read_index_min: int = 0
    reads: tuple[tuple[int, int], ...] = ()


def update_history(
    core: CoreAdapter,
    past: ConsensusHistory,
    node: int,
    view: CoreView,
    acknowledged: int,
    answered: Sequence[tuple[int, int]],
) -> tuple[ConsensusHistory, str]:
    """Return the history after an event at this node, and the violation that it reveals, or "".

    Args:
        view: the node after the event.
        acknowledged: highest index that was acknowledged by the event, or 0.
        answered: reads answered by the event, each with the applied index.
    """
    led, committed, since, floor, reads, problem = *past, ""
    if view.is_leader and (view.term, node) not in led:
        others = [other for term, other in led if term == view.term]
        if others:
            problem = f"election safety: {others[0]} and {node} both led term {view.term}"
        led = tuple(sorted([*led, TermLeader(view.term, node)]))
    if view.commit > len(committed):
        new = [core.common_part(entry) for entry in view.entries if len(committed) < entry.index <= view.commit]
        if len(new) != view.commit - len(committed):
            problem = problem or f"state machine safety: {node} commits up to {view.commit}, but lacks entries"
        committed = (*committed, *new)
        since = (*since, *[view.term] * len(new))
    for token, applied in answered:
        [needed] = [needed for known, needed in reads if known == token]
        if applied < needed:
            problem = (
                problem or f"read linearizability: read {token} returned index {applied}, at least {needed} is due"
            )
        floor = max(floor, applied)
        reads = tuple(read for read in reads if read[0] != token)
    return ConsensusHistory(led, committed, since, max(floor, acknowledged), reads), problem


def find_node_violation(past: ConsensusHistory, node: int, view: CoreView) -> str:
    """Return a violation of state machine safety or leader completeness by this node, or ""."""
    committed, boundary = past.committed, view.boundary
    known = committed[boundary.index - 1].term if 0 < boundary.index <= len(committed) else 0
    if boundary.index > len(committed) or known not in (0, boundary.term):
        return f"state machine safety: {node} truncated its log at uncommitted {boundary.index}/{boundary.term}"
    entries = {entry.index: entry for entry in view.entries}
    for entry, since in zip(committed, past.commit_terms, strict=True):
        if entry.index <= boundary.index:
            continue
        has_entry = _is_committed(entries.get(entry.index), entry)
        if entry.index <= view.commit and not has_entry:
            return f"state machine safety: {node} commits another entry {entry.index} than was committed"
        if view.is_leader and view.term >= since and not has_entry:
            return f"leader completeness: {node} leads term {view.term} without {entry.index}/{entry.term}"
    return ""


class DurableEntries(NamedTuple):
    """The committed entries on a disk: a snapshot up to index ``rows``, and individual entries after it."""

    rows: int
    entries: frozenset[int]


def durable_entries(past: ConsensusHistory, disk: Disk) -> DurableEntries:
    """Return the committed entries that this disk has."""
    committed = past.committed
    indexes = [entry.index for entry in disk.entries if _is_committed(entry, *committed[entry.index - 1 : entry.index])]
    return DurableEntries(disk.boundary.index, frozenset(indexes))


def find_lost_entry(past: ConsensusHistory, disks: Sequence[DurableEntries]) -> str:
    """Return a violation if a committed entry is not on a majority of the disks, or else ""."""
    quorum = majority(range(len(disks)))
    in_snapshots = sorted([kept.rows for kept in disks])[-quorum]
    for entry in past.committed[in_snapshots:]:
        if sum([entry.index <= kept.rows or entry.index in kept.entries for kept in disks]) < quorum:
            return f"committed never lost: {entry.index}/{entry.term} is no longer on a majority of the disks"
    return ""


def _is_committed(entry: Entry | None, committed: Entry | None = None) -> bool:
    """Return whether an entry equals the committed entry at its index. A committed term of 0 matches any term."""
    if entry is None or committed is None:
        return False
    return entry.commands == committed.commands and committed.term in (0, entry.term)
