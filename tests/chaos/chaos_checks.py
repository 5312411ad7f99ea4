"""Checks a round: the histories of the clients, the servers' logs, and how the processes ended.

The histories go to the simulator's checkers. The logs must show at most one leader per term, and no failure that is not
explained by an injected fault. Slowness is no violation.
"""

import re
import signal
from collections.abc import Iterator, Mapping
from typing import Final

from tests.chaos.chaos_servers import Fleet, ProcessRun, Server
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.invariants import check_exactly_once
from twisted_kv.simulation.checkers.linearizability import Verdict, findings

EXCERPT_CHARACTERS: Final = 2000
_ROLE_CHANGE: Final = re.compile(r"Standing: (\w+) in term (\d+), leader (-?\d+)\n")
_FAILURE: Final = re.compile(r"Traceback \(most recent call last\)|#critical\]|Unhandled [eE]rror|Segmentation fault")
_NEXT_LINE: Final = re.compile(r"^\d{4}-\d\d-\d\dT", re.MULTILINE)

# Fault → what a server may log before it stops because of it.
EXPECTED_ERRORS: Final[Mapping[str, str]] = {
    "eio": r"disk I/O error|Input/output error",
    "full": r"disk is full|No space left|room on the disk|disk I/O error",
}


def check_history(history: CallHistory, final: Mapping[str, str | None]) -> Iterator[str]:
    """Return the violations in the clients' history.

    Args:
        final: key → value, read after all faults had ended.
    """
    for finding in findings(history):
        checker = "decided" if finding.verdict is Verdict.UNDECIDED else "linearizable"
        yield f"{checker}: {finding.key}: {finding.reason}"
    for line in check_exactly_once(history, final):
        yield str(line)


class LogChecker:
    """Checks what the servers logged and how they ended, from round to round."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._read: dict[str, int] = {}
        self._checked_runs: dict[str, int] = {}
        self._leaders: dict[tuple[int, int], int] = {}
        self.elections = 0

    def violations(self) -> Iterator[str]:
        """Return the violations since the last call."""
        for server in self._fleet:
            yield from self._ends(server)
            for run, text in self._logged(server):
                yield from self._leaderships(server, text)
                yield from _failures(server, run, text)

    def _ends(self, server: Server) -> Iterator[str]:
        ended = [run for run in server.runs if run.status is not None]
        for run in ended[self._checked_runs.get(server.name, 0) :]:
            # A server that was shutting down may have been killed.
            requested = run.ending_signal is not None and run.status in (-run.ending_signal, -signal.SIGTERM)
            explained = run.status == 1 and run.faults & set(EXPECTED_ERRORS)
            if not requested and not explained:
                cause = f"after {signal.Signals(run.ending_signal).name}" if run.ending_signal else "by itself"
                yield f"stopped: {server.name} ended with {run.status}, {cause}, faults {sorted(run.faults)}"
        self._checked_runs[server.name] = len(ended)

    def _logged(self, server: Server) -> Iterator[tuple[ProcessRun, str]]:
        """Return the complete lines that each process has logged since the last call."""
        if not server.runs:
            return
        log = server.log.read_bytes()
        begin = self._read.get(server.name, 0)
        end = log.rfind(b"\n") + 1
        ends = [run.begin for run in server.runs[1:]] + [end]
        for run, run_end in zip(server.runs, ends, strict=True):
            text = log[max(begin, run.begin) : min(end, run_end)].decode(errors="replace")
            if text:
                yield run, text
        self._read[server.name] = max(begin, end)

    def _leaderships(self, server: Server, text: str) -> Iterator[str]:
        """Check that all servers name the same leader for a term (Raft §5.2)."""
        for role, term, leader in _ROLE_CHANGE.findall(text):
            if leader == "0":
                continue
            term_of_group = (server.gid, int(term))
            if term_of_group not in self._leaders:
                self.elections += 1
            recorded = self._leaders.setdefault(term_of_group, int(leader))
            if recorded != int(leader) or (role == "leader" and int(leader) != server.node):
                yield (
                    f"one leader per term: {server.name} is {role} in term {term} of group {server.gid} and "
                    f"names {leader}; {recorded} was named earlier"
                )


def _failures(server: Server, run: ProcessRun, text: str) -> Iterator[str]:
    """Return tracebacks and fatal log lines that no fault of this process explains."""
    allowed = [EXPECTED_ERRORS[fault] for fault in run.faults if fault in EXPECTED_ERRORS]
    at = 0
    while found := _FAILURE.search(text, at):
        begin = text.rfind("\n", 0, found.start()) + 1
        next_line = _NEXT_LINE.search(text, found.end())
        at = next_line.start() if next_line else len(text)
        excerpt = text[begin:at]
        if not any(re.search(words, excerpt) for words in allowed):
            yield f"logged: {server.name}: {excerpt[:EXCERPT_CHARACTERS]}"
