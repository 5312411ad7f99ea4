"""The helpers of the public Raft course's tests, on a simulated group.

An index is the position of a command among all commands, from 1: no-ops are not counted, and several commands may share
a log entry. A request and its reply are two messages; an "RPC" counts the request.
"""

from collections import Counter
from collections.abc import Iterator
from random import Random

import msgspec

from tests.consensus.scripted_group import RELIABLE, Conditions, Host, RaftGroup
from twisted_kv.consensus.raft.messages import MESSAGES
from twisted_kv.consensus.types import Entry, Role

UNRELIABLE = Conditions(hop=(1, 27), loss=0.1)
LONG_REORDERING = Conditions(hop=(1, 27), loss=0.1, held_back=2 / 3)


class Lab(RaftGroup):
    """Servers 1 … n that can be disconnected, crashed and restarted one by one.

    Args:
        snapshots: take a snapshot after every tenth command.
    """

    def __init__(self, servers: int, seed: int = 1, conditions: Conditions = RELIABLE, snapshots: bool = False) -> None:
        self.connected = set(range(1, servers + 1))
        self.bytes_sent = 0
        self.kinds: Counter[str] = Counter()
        self.rng = Random(seed)
        self._snapshots = snapshots
        super().__init__(seed, servers, conditions)

    def send(self, message: object) -> None:
        self.bytes_sent += len(MESSAGES.encode((message,)))
        self.kinds[type(message).__name__] += 1
        super().send(message)

    def on_applied(self, host: Host, entry: Entry) -> None:
        super().on_applied(host, entry)
        if self._snapshots and len(host.applied) // 10 > self.commands_until[host.rows.index] // 10:
            host.checkpoint(host.machine)

    def linked(self, sender: int, to: int) -> bool:
        return sender in self.connected and to in self.connected

    # ── faults ─────────────────────────────────────────────────────────────────────────────────────

    def disconnect(self, *nodes: int) -> None:
        self.connected -= set(nodes)

    def connect(self, *nodes: int) -> None:
        self.connected |= set(nodes)

    def take_down(self, *nodes: int) -> None:
        """Crash these servers; they lose what was not saved."""
        self.disconnect(*nodes)
        for node in nodes:
            self.crash(self.hosts[node])

    def boot(self, *nodes: int) -> None:
        """Start or restart these servers from disk, and connect them."""
        self.take_down(*nodes)
        for node in nodes:
            self.start(self.hosts[node])
        self.connect(*nodes)

    def neighbor(self, node: int, places: int) -> int:
        """Return the server that follows ``places`` later in the ring of servers."""
        return (node - 1 + places) % len(self.hosts) + 1

    # ── state ──────────────────────────────────────────────────────────────────────────────────────

    def term_of(self, node: int) -> int:
        return self.hosts[node].status.term

    def reachable(self) -> list[int]:
        return [node for node in sorted(self.connected) if self.hosts[node].up]

    def check_one_leader(self) -> int:
        for _ in range(10):
            self.run(450 + self.rng.randrange(100))
            by_term: dict[int, list[int]] = {}
            for node in self.reachable():
                status = self.hosts[node].status
                if status.role is Role.LEADER:
                    by_term.setdefault(status.term, []).append(node)
            assert all(len(leaders) == 1 for leaders in by_term.values()), f"two leaders: {by_term}"
            if by_term:
                return by_term[max(by_term)][0]
        raise AssertionError("no leader within 5 s")

    def check_no_leader(self) -> None:
        assert not [node for node in self.reachable() if self.hosts[node].leads]

    def check_terms(self) -> int:
        terms = {self.term_of(node) for node in self.reachable()}
        assert len(terms) == 1, f"terms differ: {terms}"
        return terms.pop()

    def applied_count(self, index: int) -> int:
        """Return how many servers have applied the index. The checkers compare them."""
        return sum(host.up and len(host.applied) >= index for host in self.hosts.values())

    def raft_state_size(self) -> int:
        """Return the largest Raft state of any server in bytes, on disk or in memory: term, vote and log."""
        encode = msgspec.msgpack.encode
        sizes = []
        for host in self.hosts.values():
            logs = [host.log.disk.entries]
            if host.up:
                log = host.bare_core.log
                logs.append([log.entry_at(index) for index in range(log.first, log.last + 1)])
            sizes += [len(encode(host.log.disk.hard_state)) + sum(len(encode(entry)) for entry in log) for log in logs]
        return max(sizes)

    # ── commands ───────────────────────────────────────────────────────────────────────────────────

    def random_command(self, size: int = 8) -> bytes:
        return bytes(self.rng.choices(b"0123456789", k=size))

    def submit(self, node: int, command: bytes) -> tuple[int, int] | None:
        """Propose a command at a server; return its index and term if it commits, or None if the server does not
        lead."""
        host = self.hosts[node]
        if not (host.up and host.propose(command)):
            return None
        # The next entry is not in the log until the host runs.
        log = host.bare_core.log
        entries = [log.entry_at(index).commands for index in range(host.machine.index + 1, log.last + 1)]
        accepted = len(host.applied) + sum(map(len, entries)) + host.batched_beyond(log.last), host.status.term
        self.wake(host)
        return accepted

    def one(self, command: bytes, servers: int, retry: bool) -> int:
        """Commit a command on at least this many servers; return its index."""
        deadline = self.now + 10_000
        turn = 0
        while self.now < deadline:
            accepted = None
            for _ in range(len(self.hosts)):
                turn = turn % len(self.hosts) + 1
                if turn in self.connected:
                    accepted = self.submit(turn, command)
                    if accepted:
                        break
            if accepted is None:
                self.run(50)
                continue
            index, _ = accepted
            if self.run_until(lambda index=index: self.applied_count_of(index, command) >= servers, 2000, 20):
                return index
            assert retry, f"no agreement on {command!r} by {servers} servers"
        raise AssertionError(f"no agreement on {command!r} by {servers} servers within 10 s")

    def applied_count_of(self, index: int, command: bytes) -> int:
        return sum(
            host.up and len(host.applied) >= index and host.applied[index - 1] == command
            for host in self.hosts.values()
        )

    def wait(self, index: int, servers: int, term: int = -1) -> bytes | None:
        """Return the command at an index when this many servers have applied it; None if a term above ``term`` has
        begun."""
        pause = 10
        for _ in range(30):
            if self.applied_count(index) >= servers:
                break
            self.run(pause)
            pause = min(2 * pause, 1280)
            if term > -1 and any(self.term_of(node) > term for node in self.hosts if self.hosts[node].up):
                return None
        assert self.applied_count(index) >= servers, f"only {self.applied_count(index)} servers applied {index}"
        return self.order[index - 1]

    def spawn(self, steps: Iterator[int]) -> None:
        """Run a client concurrently: a generator that yields the milliseconds to sleep."""
        pause = next(steps, None)
        if pause is not None:
            self.after(pause, self.spawn, steps)


def number(value: int) -> bytes:
    """Return a number as a command."""
    return b"%d" % value
