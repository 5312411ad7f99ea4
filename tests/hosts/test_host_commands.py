"""``twisted-kv host``, with prepared answers in place of a cluster."""

from __future__ import annotations

import pytest
from click.testing import CliRunner
from twisted.internet.defer import ensureDeferred

from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.cli.commands import hosts
from twisted_kv.hosts.messages import HostSummary, Overview, ServerSummary, StepSummary
from twisted_kv.placement.layout import Action
from twisted_kv.state_machine.hosts import PlacementSettings

BLOCKED = StepSummary(Action.BLOCKED, "add a host")


def overview(state, *steps, silent_seconds=0):
    server = ServerSummary("group-1-2", 1, 2, "tcp:kv2:7002", "unneeded" if state == "removed" else "voter")
    host = HostSummary("kv2", "b", "tcp:kv2:7000", "", 1, state, silent_seconds, 0, 0, (server,))
    return Overview("c", PlacementSettings(), (host,), steps, 1, None, ())


class PreparedAdmin:
    """Answers a removal, and then with these overviews."""

    def __init__(self, overviews):
        self._overviews = overviews

    async def remove(self, _):
        return overview("leaving")

    async def wait(self, is_done, _):
        ends = [*filter(is_done, self._overviews)]
        assert ends, "the command would wait for ever"
        return ends[0]


@pytest.mark.parametrize(
    ("overviews", "status", "text"),
    [
        ([overview("leaving"), overview("active")], ExitStatus.NO, "the removal of kv2 was cancelled"),
        ([overview("leaving", BLOCKED)], ExitStatus.NO, "continues as soon as this is resolved: add a host"),
        (
            [overview("removed", BLOCKED), overview("removed", BLOCKED, silent_seconds=6)],
            ExitStatus.DONE,
            "Removed, and safe to switch off: kv2",
        ),
    ],
    ids=["cancelled", "blocked", "something else is blocked"],
)
def test_the_end_of_a_removal(monkeypatch, overviews, status, text):
    async def run(work):
        return await work(PreparedAdmin(overviews))

    monkeypatch.setattr(hosts, "_with_admin", lambda _, work: ensureDeferred(run(work)).result)
    result = CliRunner().invoke(cli, ["host", "remove", "kv2"], standalone_mode=False)
    assert result.return_value == status and text in result.output


@pytest.mark.parametrize("option", ["--replace-after", "--balance-after"])
def test_a_time_that_no_message_can_carry_is_refused(option):
    """The host would store it before it sends it, and then fail at each start."""
    result = CliRunner().invoke(cli, ["host", "init", option, "9" * 20])
    assert result.exit_code == ExitStatus.UNPARSED and "is out of range" in result.output
