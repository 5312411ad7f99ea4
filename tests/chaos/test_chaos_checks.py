"""The checks of processes and logs find violations, and accept only failures that an injected fault explains.

The simulator's checkers of histories have their own tests.
"""

import signal
from types import SimpleNamespace

import pytest

from tests.chaos.chaos_checks import LogChecker, check_history
from tests.chaos.chaos_servers import ProcessRun, Server
from twisted_kv.simulation.checkers.history import CallHistory

STAMP = "2026-11-21T15:00:00+0000 "
LEADS = STAMP + "[x#info] Standing: leader in term {term}, leader {node}\n"
FOLLOWS = STAMP + "[x#info] Standing: follower in term {term}, leader {node}\n"
BROKEN = STAMP + "[x#critical] This stops\n\tTraceback (most recent call last):\n\tError: {error}\n"


@pytest.fixture
def fleet(tmp_path):
    """Three servers of a group that have not run yet."""
    servers = []
    for node in (1, 2, 3):
        control = tmp_path / "control" / f"100-{node}"
        control.mkdir(parents=True)
        server = Server(f"100-{node}", "", (), gid=100, node=node, control=control)
        server.log.write_text("")
        servers.append(server)
    return servers


def add_runs(server, *texts, **fields):
    """Add a process run to a server for each text, which it logs; ``fields`` are set on the last one."""
    for text in texts:
        server.runs.append(ProcessRun(begin=server.log.stat().st_size))
        with open(server.log, "a") as log:
            log.write(text)
    for name, value in fields.items():
        setattr(server.run, name, value)


def test_two_leaders_in_a_term(fleet):
    """Raft §5.2, also when a follower names the second leader, several rounds later."""
    record = LogChecker(fleet)
    add_runs(fleet[0], LEADS.format(term=4, node=1))
    add_runs(fleet[1], FOLLOWS.format(term=4, node=1))
    add_runs(fleet[2], FOLLOWS.format(term=4, node=0))
    assert list(record.violations()) == []
    assert record.elections == 1
    add_runs(fleet[2], FOLLOWS.format(term=4, node=2))
    [line] = record.violations()
    assert line.startswith("one leader per term: 100-3 is follower in term 4")


def test_a_leader_must_name_itself(fleet):
    add_runs(fleet[0], LEADS.format(term=4, node=2))
    [line] = LogChecker(fleet).violations()
    assert "100-1 is leader in term 4" in line


def test_groups_have_separate_terms(fleet):
    fleet[1].gid = 101
    add_runs(fleet[0], LEADS.format(term=4, node=1))
    add_runs(fleet[1], LEADS.format(term=4, node=2))
    assert list(LogChecker(fleet).violations()) == []


def test_a_fault_explains_failures_of_the_same_process_only(fleet):
    text = BROKEN.format(error="disk I/O error")
    add_runs(fleet[0], text, faults={"eio"}, ending_signal=None, status=1)
    record = LogChecker(fleet)
    assert list(record.violations()) == []
    add_runs(fleet[0], text)
    [line] = record.violations()
    assert line.startswith("logged: 100-1: ") and "disk I/O error" in line
    assert list(record.violations()) == []


def test_a_fault_explains_only_its_own_errors(fleet):
    add_runs(fleet[0], BROKEN.format(error="KeyError"), faults={"eio", "full"})
    [line] = LogChecker(fleet).violations()
    assert "KeyError" in line


@pytest.mark.parametrize(
    "ending_signal, status, faults, expected",
    [
        (None, None, set(), True),
        (signal.SIGKILL, -signal.SIGKILL, set(), True),
        (signal.SIGTERM, -signal.SIGTERM, set(), True),
        # killed during its shutdown
        (signal.SIGKILL, -signal.SIGTERM, set(), True),
        (None, 1, {"eio"}, True),
        (None, 1, {"full"}, True),
        (None, 1, {"slow"}, False),
        (None, 0, {"eio"}, False),
        (None, -signal.SIGSEGV, {"eio"}, False),
        (signal.SIGTERM, 1, set(), False),
        (signal.SIGTERM, 0, set(), False),
    ],
)
def test_expected_ends_of_a_server(fleet, ending_signal, status, faults, expected):
    add_runs(fleet[0], "", ending_signal=ending_signal, status=status, faults=faults)
    assert [line.partition(":")[0] for line in LogChecker(fleet).violations()] == ([] if expected else ["stopped"])


def test_a_lost_write_is_found():
    history, clock = CallHistory(), SimpleNamespace(seconds=lambda: 0.0)
    call = history.begin("c", "append", "k", "<c.1>", clock.seconds())
    history.succeeded(call, None)
    assert list(check_history(history, {"k": "<c.1>"})) == []
    assert list(check_history(history, {"k": ""}))
