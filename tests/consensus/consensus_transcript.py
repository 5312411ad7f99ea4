"""Runs the commands of a transcript file and writes below each what the nodes do.

Commands are lines that begin with ``>``:

``> nodes N [terms…]``    N voters; terms: entries that all of them have at the start
``> log NODE terms…``     at the beginning only: this node has entries of these terms instead
``> term N``              at the beginning only: the term of all nodes
``> append_bytes_max N``  at the beginning only: limit of the entries in one message
``> timeout NODE``        tick until it campaigns
``> tick NODE [count]``
``> deliver [A>B …]``     deliver waiting messages on these links, or on all, and the answers, until none is left
``> drop [A>B …]``        lose waiting messages on these links, or on all
``> propose NODE text``, ``> read NODE token``, ``> event NODE Name args…``, ``> compact NODE index``
``> snapshot NODE FROM``  NODE installs a snapshot of what FROM has applied

The name of a file begins with that of its core. Every Ready is processed at once.
``python -m tests.consensus.consensus_transcript FILE …`` updates the files.
"""

import sys
from collections import deque
from pathlib import Path
from random import Random

import msgspec

from twisted_kv.consensus import types
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Entry, HardState, NotLeader, Position, Restored, Role
from twisted_kv.interfaces import IConsensus

CORES = {"raft": (RaftNode, "vote"), "paxos": (PaxosNode, "chosen")}
"""Name of a core → its class, and what the second field of its hard state is."""


class Transcript:
    """A group whose messages wait until they are delivered."""

    def __init__(self, core: str) -> None:
        self.make, self.second = CORES[core]
        self.nodes: dict[int, IConsensus] = {}
        self.applied: dict[int, Position] = {}
        self.disks: dict[int, tuple[int, ...]] = {}
        self.links: dict[tuple[int, int], deque] = {}
        self.lines: list[str] = []
        self.term = 0
        self.settings = CoreSettings()

    def play(self, command: str) -> list[str]:
        self.lines = []
        verb, *words = command.split()
        getattr(self, f"_{verb}")(*words)
        return self.lines

    # ── commands ───────────────────────────────────────────────────────────────────────────────────

    def _nodes(self, count: str, *terms: str) -> None:
        self.disks = {node: tuple(map(int, terms)) for node in range(1, int(count) + 1)}

    def _log(self, node: str, *terms: str) -> None:
        self.disks[int(node)] = tuple(map(int, terms))

    def _term(self, term: str) -> None:
        self.term = int(term)

    def _append_bytes_max(self, count: str) -> None:
        self.settings = CoreSettings(append_bytes_max=int(count))

    def _timeout(self, node: str) -> None:
        core = self._node(node)
        for _ in range(100):
            core.tick()
            if core.status().role is Role.CANDIDATE:
                break
        self._settle(int(node))

    def _tick(self, node: str, count: str = "1") -> None:
        for _ in range(int(count)):
            self._node(node).tick()
            self._settle(int(node))

    def _deliver(self, *links: str) -> None:
        chosen = [tuple(map(int, link.split(">"))) for link in links]
        moved = True
        while moved:
            moved = False
            for link in sorted(self.links):
                if (not chosen or link in chosen) and self.links[link]:
                    message = self.links[link].popleft()
                    self.lines.append(f"{link[0]}>{link[1]} {message_text(message)}")
                    self._node(link[1]).step(message)
                    self._settle(link[1])
                    moved = True

    def _drop(self, *links: str) -> None:
        for link in [tuple(map(int, link.split(">"))) for link in links] or list(self.links):
            for message in self.links.pop(link, ()):
                self.lines.append(f"{link[0]}>{link[1]} lost: {message_text(message)}")

    def _propose(self, node: str, text: str) -> None:
        try:
            ticket = self._node(node).propose(text.encode())
        except NotLeader as refusal:
            self.lines.append(f"{node} refuses, leader {refusal.leader}")
        else:
            self.lines.append(f"{node} assigns it {ticket.index}/{ticket.term}")
        self._settle(int(node))

    def _read(self, node: str, token: str) -> None:
        self._node(node).read(int(token))
        self._settle(int(node))

    def _event(self, node: str, name: str, *args: str) -> None:
        self._node(node).step(getattr(types, name)(*map(int, args)))
        self._settle(int(node))

    def _compact(self, node: str, index: str) -> None:
        self._node(node).compact(int(index))

    def _snapshot(self, node: str, source: str) -> None:
        at = self.applied[int(source)]
        self._node(node).step(types.SnapshotInstalled(at.index, at.term))
        self._settle(int(node))

    # ── processing ─────────────────────────────────────────────────────────────────────────────────

    def _node(self, node: str | int) -> IConsensus:
        if not self.nodes:
            for each, terms in self.disks.items():
                entries = tuple(Entry(index, term, (b"old",)) for index, term in enumerate(terms, 1))
                disk = Restored(HardState(max(self.term, *terms, 0)), Position(), entries)
                self.nodes[each] = self.make(each, frozenset(self.disks), disk, Random(each), settings=self.settings)
        return self.nodes[int(node)]

    def _settle(self, node: int) -> None:
        core = self._node(node)
        while (ready := core.ready()) is not None:
            write = self.lines.append
            if ready.soft_state is not None:
                soft_state = ready.soft_state
                write(f"  {node} is {soft_state.role.value} in term {soft_state.term}, leader {soft_state.leader}")
            for message in ready.early:
                write(f"  {node} sends early to {message.to}: {message_text(message)}")
            if ready.hard_state is not None:
                write(f"  {node} saves term {ready.hard_state.term} {self.second} {ready.hard_state.vote}")
            if ready.cut is not None:
                write(f"  {node} truncates from {ready.cut}")
            if ready.entries:
                write(f"  {node} saves {entries_text(ready.entries)}")
            for message in ready.messages:
                write(f"  {node} sends to {message.to}: {message_text(message)}")
            if ready.committed:
                write(f"  {node} applies {entries_text(ready.committed)}")
                self.applied[node] = Position(ready.committed[-1].index, ready.committed[-1].term)
            for read in ready.reads:
                write(f"  {node} confirms read {read.token} at {read.index}")
            if ready.fetch is not None:
                write(f"  {node} fetches a snapshot of {ready.fetch.peer} at {ready.fetch.index}/{ready.fetch.term}")
            for message in (*ready.early, *ready.messages):
                self.links.setdefault((node, message.to), deque()).append(message)
            core.advance(ready)


def message_text(message: object) -> str:
    """Return a message as text, without sender and receiver."""
    words = [type(message).__name__]
    for name, value in msgspec.structs.asdict(message).items():
        if name == "entries":
            words.append(f"[{entries_text(value)}]")
        elif isinstance(value, types.Position):
            words.append(f"{name}={value.index}/{value.term}")
        elif name not in ("sender", "to"):
            words.append(f"{name}={str(value).lower()}")
    return " ".join(words)


def entries_text(entries: tuple[Entry, ...]) -> str:
    """Return entries as index/term and commands; of more than four, only the first and the last."""
    words = [f"{entry.index}/{entry.term} {b'+'.join(entry.commands).decode() or 'no-op'}" for entry in entries]
    return ", ".join(words if len(words) <= 4 else [words[0], "…", words[-1]])


def replay(path: Path) -> str:
    """Return the file with the output that its commands have now."""
    transcript, lines = Transcript(path.name.partition("_")[0]), []
    for line in path.read_text().splitlines():
        if line.startswith(">"):
            lines += [line, *transcript.play(line[1:])]
        elif line.startswith("#") or not line:
            lines.append(line)
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    for name in sys.argv[1:]:
        path = Path(name)
        path.write_text(replay(path))
