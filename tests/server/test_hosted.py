"""The reports of a server to its host."""

from io import StringIO
from unittest.mock import Mock

from twisted.internet.task import Clock

from tests.web.fake_server import FakeNetwork, Replica, group_view, server_of
from twisted_kv.operations.hosts.processes import CHECK_SECONDS, CLAIM_PREFIX, CORES_PREFIX, PROBLEM_PREFIX
from twisted_kv.server.hosted import HostNotifier
from twisted_kv.web.monitor import ServerMonitor


def test_each_report_computes_the_status_once(tmp_path):
    clock, reports, view = Clock(), StringIO(), group_view(tmp_path, Replica(), voter=False)
    status = view.member.status = Mock(wraps=view.member.status)
    monitor = ServerMonitor(clock)
    monitor.start(server_of(FakeNetwork(clock), view)[0])
    HostNotifier(reports, monitor, clock).report_ready(lambda: str(status()))
    clock.advance(CHECK_SECONDS)
    claims, cores, problems, messages = (reports.getvalue().splitlines()[start::4] for start in range(4))
    assert messages == ["READY=1", "WATCHDOG=1"] and status.call_count == 2
    assert problems == [f"{PROBLEM_PREFIX}it does not vote yet"] * 2
    assert all(claim.startswith(CLAIM_PREFIX) for claim in claims)
    assert float(cores[1].removeprefix(CORES_PREFIX)) >= 0
