"""Which groups ``recover --data`` recovers on host 3, and which of them it submits to the controllers."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from twisted.internet.defer import ensureDeferred, succeed
from twisted.internet.task import Clock

from twisted_kv.client.controller_clerk import Owner
from twisted_kv.errors import BadRequest, CommandRefused
from twisted_kv.operations.admin import group_changes
from twisted_kv.operations.hosts.host_recovery import UNACCEPTED, HostRecovery
from twisted_kv.state_machine import claims
from twisted_kv.state_machine.controller.config_changes import lost_configurations_text
from twisted_kv.state_machine.hosts import ServerRow
from twisted_kv.transport.protocol import Iam

LOCAL = 3
NEWEST = 7  # the controllers' configuration


def original(node, gid=1, configuration=NEWEST):
    return Iam(gid, node, "original", configuration=configuration, voters=tuple((each, "") for each in (1, 2, 3, 4)))


def recovered(node, voters=(), configuration=NEWEST):
    voters = tuple((each, "") for each in voters or [node])
    return Iam(1, node, "recovered", former_identities=("original",), configuration=configuration, voters=voters)


@pytest.fixture
def recover(tmp_path, monkeypatch):
    """Return a function that runs a recovery while these servers are running, and returns what happened."""

    def run(running, owner, errors=(), again=True, newer_servers_lost=False, starting=(), adopted=(), declined=()):
        events, clock = [], Clock()
        at = {f"{server.gid}/{server.node}": server for server in running}
        gids = sorted({server.gid for server in running})
        row = SimpleNamespace(
            needed_servers=[*[ServerRow(gid, LOCAL, slot=gid) for gid in gids], *adopted],
            address=SimpleNamespace(endpoint=lambda slot: f"{slot}/{LOCAL}"),
        )
        peers = {gid: {node: f"{gid}/{node}" for node in range(1, 6)} for gid in gids}
        record = SimpleNamespace(assignment=SimpleNamespace(cluster="cluster", row=row, peers=peers))
        directory = SimpleNamespace(path=tmp_path, is_in_use=True, load=lambda: record, pausing=nullcontext)
        clerk = SimpleNamespace(
            probe=lambda endpoints, timeout=None: succeed({each: at.get(each) for each in endpoints}),
            query=lambda num=-1, timeout=None: succeed(SimpleNamespace(num=NEWEST)),
            owner=lambda gid, timeout: succeed(Owner("cluster", owner)),
        )

        async def recover_directory(path):
            events.append(f"{path.name} is recovered")
            gid = int(path.name.split("-")[1])
            if gid in starting:
                clock.callLater(2, at.update, {f"{gid}/{LOCAL}": at.pop(f"{gid}/{LOCAL}")})
            return {"recovered": gid not in declined, "group": gid}

        async def readdress(clerk, clock, gid, *arguments, **options):
            if gid in errors:
                raise errors[gid]

        monkeypatch.setattr(group_changes, "readdress", readdress)
        host = run.host = HostRecovery(directory, clerk, clock, 1, events.append)
        done = ensureDeferred(host.recover(recover_directory, newer_servers_lost, again))
        done.addCallbacks(lambda _: events.append("done"), lambda failure: events.append(f"error: {failure.value}"))
        clock.pump([1] * 5)
        return events

    return run


def test_a_recovery_that_the_controllers_have_not_accepted_is_replaced_only_on_request(recover):
    running = [original(LOCAL), recovered(4)]
    assert recover(running, owner="original", again=False) == [f"group 1 {UNACCEPTED}", "done"]
    assert recover(running, owner="original") == ["group-1-3 is recovered", "group 1 serves again", "done"]


def test_a_group_whose_recovery_was_accepted_elsewhere_is_left_alone(recover):
    assert recover([original(LOCAL), recovered(4)], owner="recovered") == ["done"]


def test_a_local_recovery_is_only_submitted_again(recover):
    assert recover([recovered(LOCAL), original(4)], owner="original") == ["group 1 serves again", "done"]


@pytest.mark.parametrize(
    "running",
    [
        pytest.param([original(LOCAL), recovered(4, (4, 5)), recovered(5, (4, 5))], id="it has grown"),
        pytest.param([recovered(LOCAL, (4,)), recovered(4)], id="the local server is its learner"),
        pytest.param([original(LOCAL), recovered(4, configuration=NEWEST + 1)], id="it is ahead of the controllers"),
    ],
)
def test_a_serving_group_is_not_recovered_even_if_the_controllers_have_lost_its_claim(recover, running):
    events = recover(running, owner="original")
    assert "group-1-3 is recovered" not in events and events[-1] == "done"


@pytest.mark.parametrize(
    ("running", "declined", "expected"),
    [
        ([original(LOCAL, gid=0), original(LOCAL), original(LOCAL, gid=2)], [2], {0, 1}),
        ([recovered(LOCAL)], [], {1}),
        ([original(node) for node in (1, 2, 3)], [], set()),
    ],
    ids=["recovered", "only registered", "healthy"],
)
def test_the_groups_that_serve_again_are_recorded(recover, running, declined, expected):
    """The command waits until the controllers have seen them."""
    assert recover(running, "original", declined=declined)[-1] == "done"
    assert recover.host.serving_again == expected


def test_a_recovered_group_without_an_owner_is_recorded_too(recover):
    assert recover([original(LOCAL)], owner="")[-1] == "done"
    assert recover.host.serving_again == {1}


def test_a_declined_group_does_not_keep_the_others_offline(recover):
    events = recover([original(LOCAL, gid) for gid in (1, 2, 3)], owner="original", declined=[2])
    assert events[3:] == ["group 1 serves again", "group 3 serves again", "done"]


def test_rejected_groups_do_not_keep_the_others_offline(recover):
    errors = {gid: BadRequest(f"outdated {gid}") for gid in (1, 2)}
    events = recover([original(LOCAL, gid) for gid in (1, 2, 3)], owner="original", errors=errors)
    assert events[3:] == [
        "group 1 was rejected: outdated 1",
        "group 2 was rejected: outdated 2",
        "group 3 serves again",
        "error: outdated 1",
    ]


def test_the_advice_names_the_command_that_was_run(recover):
    events = recover([original(LOCAL)], owner="original", errors={1: BadRequest(claims._ACCEPT_LOSS)})
    assert events[-1].endswith("repeat recover with --newer-servers-lost")


def test_no_group_is_submitted_after_a_failed_check(recover):
    errors = {1: CommandRefused("a check has failed")}
    events = recover([original(LOCAL, gid) for gid in (1, 2)], owner="original", errors=errors)
    assert events[2:] == ["error: a check has failed"]


@pytest.mark.parametrize("starting", [(), (1, 2, 3)], ids=["running", "starting"])
@pytest.mark.parametrize("ahead", [1, 2, 3])
def test_no_group_is_submitted_if_any_is_ahead_of_the_controllers(recover, ahead, starting):
    running = [original(LOCAL, gid, NEWEST + (gid == ahead)) for gid in (1, 2, 3)]
    events = recover(running, owner="original", starting=starting)
    assert events[3:] == [f"error: {lost_configurations_text(ahead, NEWEST + 1)}; nothing was changed"]


def test_a_healthy_group_that_is_ahead_blocks_claims_unless_the_loss_is_accepted(recover):
    healthy = [original(node, 2, NEWEST + 1) for node in (2, LOCAL, 4)]
    assert recover(healthy, owner="original") == ["done"]
    running = [original(LOCAL), *healthy]
    assert recover(running, owner="original")[1].startswith("error: group 2 has configuration 8")
    assert recover(running, owner="original", newer_servers_lost=True)[1:] == ["group 1 serves again", "done"]


def test_a_member_on_another_host_that_is_ahead_blocks_claims(recover):
    events = recover([recovered(LOCAL), original(4, configuration=NEWEST + 1)], owner="original")
    assert events == [f"error: {lost_configurations_text(1, NEWEST + 1)}; nothing was changed"]


def test_a_second_local_server_of_the_group_does_not_hide_the_recovered_one(recover):
    events = recover([recovered(LOCAL)], owner="original", adopted=[ServerRow(1, 5, slot=9)], again=False)
    assert events[-2:] == ["group 1 serves again", "done"]


def test_a_server_of_another_cluster_at_a_lost_address_does_not_block_claims(recover):
    foreign = Iam(1, 4, "foreign", "another cluster", configuration=NEWEST + 1, voters=original(4).voters)
    assert recover([recovered(LOCAL), foreign], owner="original") == ["group 1 serves again", "done"]
