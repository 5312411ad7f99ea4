"""The rules by which a server of two goes on alone, and spares, in a simulated cluster. tests/scenarios has the usual
failures."""

import pytest
from twisted.internet.defer import succeed

from tests.scenarios.kv_lab import GID
from tests.scenarios.lab_cluster import TIMEOUT_SECONDS
from tests.scenarios.pair_lab import PairLab, View, pair_test
from tests.scenarios.recovery_steps import recover_and_start
from twisted_kv.errors import BadRequest
from twisted_kv.operations.admin.group_changes import verify_readdress
from twisted_kv.replica.tasks.reporter import Reporter
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.transport.protocol import ADM_CUT, ANSWERS, CTL_END_EPOCH, CUT_REQUEST, Busy, CutRequest


@pytest.fixture(params=["raft", "paxos"])
def consensus(request):
    return request.param


def record(lab, node):
    return lab.cluster._running[lab.server(node)].member.record


def when(lab, point, node, action):
    """Do something once, when a server reaches a crash point."""

    def on_crash_point(*reached):
        if reached == (point, lab.server(node)):
            lab.cluster.on_crash_point = lambda *_: None
            action()

    lab.cluster.on_crash_point = on_crash_point


async def add_learner(lab, is_spare=False):
    name = lab.cluster.add_server(GID, is_spare)
    lab.members.ask_also(lab.cluster.peer_endpoint(name))
    return lab.cluster.node_of(name), lab.cluster.peer_endpoint(name)


@pytest.mark.slow
@pair_test()
async def test_without_the_controllers_nothing_changes_and_both_go_on_when_they_meet(lab):
    lab.partition([lab.server(1)], [lab.server(2)], lab.controllers)
    await lab.sleep(5.0)
    assert lab.view() is None and not record(lab, 1).has_left and not record(lab, 2).has_left
    lab.partition([lab.server(1), lab.server(2)], lab.controllers)
    await lab.until(lab.view, 2.0)
    assert lab.epoch(1) == 0


@pytest.mark.slow
@pair_test()
async def test_a_server_that_has_left_waits_for_the_controllers_also_after_a_restart(lab):
    await lab.recorded(lab.clerk(), "put", "a", "1")
    when(lab, "after leave", 2, lambda: lab.partition([lab.server(1), lab.server(2)], lab.controllers))
    await lab.stop(GID, 1)
    await lab.until(lambda: record(lab, 2).has_left, 1.0)
    await lab.stop(GID, 2)
    await lab.start_servers()
    await lab.sleep(10.0)
    assert lab.view() is None and lab.status(2)["leader"] == 0
    lab.heal()
    await lab.expect_both(10.0)
    assert await lab.recorded(lab.clerk(), "get", "a") == "1"


@pytest.mark.slow
@pair_test()
async def test_a_restart_of_both_needs_no_decision_and_one_of_them_is_enough(lab):
    await lab.stop_servers()
    await lab.start_servers()
    await lab.expect_both()
    assert CTL_END_EPOCH not in lab.traffic.attempts
    for node in lab.nodes:
        await lab.recorded(lab.clerk(), "put", "a", str(node))
        await lab.stop_servers()
        await lab.start(GID, node)
        await lab.expect(node, seconds=2.0)
        assert await lab.recorded(lab.clerk(), "get", "a") == str(node)
        await lab.start(GID, 3 - node)
        await lab.expect_both()


@pytest.mark.slow
@pair_test()
async def test_only_with_the_setting(lab):
    await lab.members.set_replicas(3)
    await lab.sleep(0.2)
    await lab.stop(GID, 1)
    await lab.sleep(5.0)
    assert lab.view() is None and CTL_END_EPOCH not in lab.traffic.attempts
    await lab.start(GID, 1)
    assert (await lab.members.set_replicas(2)).replicas == 2
    primary, backup = await lab.expect_both()
    await lab.sleep(0.2)
    await lab.stop(GID, primary)
    await lab.expect(backup)
    with pytest.raises(BadRequest, match="at least one replica"):
        await lab.members.set_replicas(0)


@pytest.mark.slow
@pair_test()
async def test_an_old_kv_node_at_the_address_of_a_controller_does_not_keep_a_server_from_going_on(lab):
    """The backup reaches only that one at first, and is refused."""
    cluster = lab.cluster
    await lab.recorded(lab.clerk(), "put", "a", "1")
    cluster.start_foreign("old", CONTROLLERS, "")
    cluster.lose("ctl-3")
    old = cluster.strays.running["old"]
    cluster.hub.listen(cluster.listening("ctl-3")[-1], old.host, old.member.handlers)
    await lab.sleep(10.0)
    assert {lab.server(1), lab.server(2)} <= {*cluster.alive}
    primary, backup = lab.view()
    lab.partition([lab.server(backup)], ["ctl-1", "ctl-2"])
    await lab.stop(GID, primary)
    await lab.sleep(10.0)
    cluster.hub.heal()
    await lab.expect(backup, seconds=10.0)
    cluster.strays.stop("old")


@pytest.mark.slow
@pair_test()
async def test_an_older_copy_does_not_go_on_alone(lab):
    lab.cluster.copy_directory(lab.server(2))
    await lab.start(GID, 2)
    await lab.recorded(lab.clerk(), "put", "a", "1")
    await lab.sleep(15.0)
    await lab.stop(GID, 1)
    lab.cluster.restore_copy(lab.server(2))
    await lab.start(GID, 2)
    await lab.sleep(5.0)
    assert lab.view() is None and not record(lab, 2).has_left


@pytest.mark.slow
@pair_test()
async def test_without_the_controllers_an_older_copy_does_not_serve_with_a_partner_that_was_away(lab):
    """Neither of the two knows that the group has gone on."""
    lab.cluster.copy_directory(lab.server(1))
    await lab.start(GID, 1)
    await lab.expect_both()
    lab.partition([lab.server(2)], [lab.server(1), *lab.controllers])
    await lab.expect(1, seconds=5.0)
    await lab.recorded(lab.clerk(), "put", "a", "1")
    await lab.sleep(15.0)
    await lab.stop(GID, 1)
    lab.cluster.restore_copy(lab.server(1))
    lab.partition([lab.server(1), lab.server(2)], lab.controllers)
    await lab.start(GID, 1)
    await lab.sleep(15.0)
    assert lab.view() is None and lab.status(1)["unchecked"]


@pytest.mark.slow
@pair_test()
async def test_a_change_that_only_the_leader_has_applied_is_carried_out(lab):
    """Else the backup would go on alone, beside the leader and the new voter."""
    node, endpoint = await add_learner(lab)
    await lab.members.add_learner(node, endpoint)
    await lab.sleep(1.0)
    others = [lab.server(1), lab.server(3)]
    when(lab, "before commit", 1, lambda: lab.partition([lab.server(2), *lab.controllers], others))
    await lab.members.add(node, endpoint)
    await lab.until(lambda: lab.epoch(2) == 1, 2.0)
    assert record(lab, 2).members.incarnations.keys() == {1, 2, 3} and record(lab, 2).membership.ended_by
    await lab.recorded(lab.clerk(), "put", "a", "1")
    lab.heal()
    await lab.until(lambda: lab.status(2)["applied"] == lab.status(1)["applied"], 3.0)


@pytest.mark.slow
@pair_test()
async def test_after_a_recovery_of_the_controllers_the_leader_reports_first(lab):
    await lab.stop(GID, 1)
    assert lab.cluster.lose_majority(CONTROLLERS, lab.rng)
    await lab.sleep(10.0)
    assert lab.view() is None and not record(lab, 2).has_left
    await lab.start(GID, 1)
    primary, backup = await lab.expect_both()
    await lab.sleep(3.0)
    await lab.stop(GID, primary)
    await lab.expect(backup)


def test_the_controllers_are_never_a_pair(tmp_path):
    lab = PairLab(tmp_path, 2, "raft")

    async def scenario(lab):
        with pytest.raises(BadRequest, match="always need a majority"):
            await lab.member_admin(CONTROLLERS).set_replicas(2)

    lab.run(scenario)


# ── spares ─────────────────────────────────────────────────────────────────────────────────────────


async def with_three_voters(lab):
    """Servers 1, 2 and 4 vote."""
    await lab.members.add(*await add_learner(lab))
    await lab.members.set_replicas(3)
    await lab.admin.readdress(GID, lab.endpoints(GID), timeout=TIMEOUT_SECONDS)
    await lab.lead(GID, 1)


def roles(lab, node):
    members = record(lab, node).members
    return [*members.incarnations], [spare.node for spare in members.spares]


@pytest.mark.slow
@pair_test(3)
async def test_a_spare_takes_the_place_of_a_voter_of_three_which_becomes_the_spare(lab):
    await with_three_voters(lab)
    await lab.recorded(lab.clerk(), "put", "a", "1")
    for lost, voters in ((1, [2, 3, 4]), (2, [1, 3, 4])):
        await lab.stop(GID, lost)
        await lab.until(lambda: roles(lab, 4) == (voters, [lost]), 5.0)  # noqa: B023
        await lab.start(GID, lost)
        await lab.until(lambda: not lab.cluster.unfinished_work(), 5.0)
    assert await lab.recorded(lab.clerk(), "get", "a") == "1"


@pytest.mark.slow
@pytest.mark.parametrize(("replace_seconds", "waits"), [(10.0, 9.0), (-1, 30.0)])
def test_a_spare_waits_for_the_time_that_is_set(tmp_path, replace_seconds, waits):
    lab = PairLab(tmp_path, 3, "raft", replace_seconds=replace_seconds)

    async def scenario(lab):
        primary, backup = await lab.expect_both(10.0)
        for _ in range(2):  # a server that was back in between is silent anew
            await lab.stop(GID, backup)
            await lab.sleep(waits)
            assert lab.view() == View(primary)
            await lab.start(GID, backup)
            await lab.expect(primary, backup, 3.0)
        await lab.stop(GID, backup)
        await lab.sleep(waits + 4.0)
        assert lab.view() == View(primary, 3 if replace_seconds > 0 else 0)

    lab.run_checked(scenario)


@pytest.mark.slow
@pair_test(3)
async def test_a_spare_that_does_not_answer_gets_no_place(lab):
    await lab.stop(GID, 3)
    await lab.stop(GID, 2)
    await lab.sleep(10.0)
    assert roles(lab, 1) == ([1], [3])
    await lab.start(GID, 3)
    await lab.expect(1, 3, 3.0)


@pytest.mark.slow
@pair_test(3)
async def test_the_successor_of_a_spare_is_one_and_a_spare_can_replace_a_voter_at_once(lab):
    for node in (2, 3):
        lab.cluster.expect_removal(lab.server(node))
    await lab.members.replace(3, *await add_learner(lab), is_dead=False)
    assert roles(lab, 1) == ([1, 2], [4])
    await lab.members.add(*await add_learner(lab, is_spare=True))
    assert roles(lab, 1) == ([1, 2], [4, 5])
    await lab.members.replace(2, 5, lab.cluster.peer_endpoint(lab.server(5)), is_dead=False)
    assert roles(lab, 1) == ([1, 5], [4])


@pytest.mark.slow
@pair_test(3)
async def test_spares_make_up_for_voters_that_the_setting_asks_for(lab):
    lab.cluster.expect_removal(lab.server(2))
    await lab.members.remove(2)
    await lab.expect(1, 3, 3.0)
    await lab.members.add(*await add_learner(lab, is_spare=True))
    await lab.sleep(3.0)
    assert roles(lab, 1) == ([1, 3], [4])
    await lab.members.set_replicas(3)
    await lab.until(lambda: roles(lab, 1) == ([1, 3, 4], []), 3.0)


@pytest.mark.slow
@pair_test()
async def test_a_server_that_restarts_alone_knows_the_controllers_that_have_replaced_the_listed_ones(lab):
    admin, listed = lab.member_admin(CONTROLLERS), lab.endpoints(CONTROLLERS)
    for old in lab.controllers:
        new = lab.cluster.add_server(CONTROLLERS)
        lab.cluster.expect_removal(old)
        await admin.replace(lab.cluster.node_of(old), lab.cluster.node_of(new), lab.cluster.peer_endpoint(new), False)
        await lab.sleep(3.0)
        lab.cluster.forget(old)
    await lab.stop_servers()
    lab.cluster._factory._controllers = lambda: listed
    await lab.start(GID, 2)
    await lab.expect(2, seconds=5.0)


@pytest.mark.slow
@pair_test()
async def test_a_server_that_was_recovered_by_mistake_answers_neither_clients_nor_backups(lab):
    await lab.stop(GID, 1)
    await lab.recorded(lab.clerk(), "put", "a", "only at 2")
    lab.cluster.checker.excluded.add(lab.server(1))
    lab.cluster.checker.storage.on_restored = lambda *_: None  # it does not see what the recovery saves
    recover_and_start(lab.cluster, lab.server(1))
    await lab.until(lambda: lab.status(1)["role"] == "leader", 5.0)
    await lab.sleep(3.0)
    network = lab.cluster.hub.at(lab._world.host("backup"))
    answer = await network.call(lab.endpoints(GID)[0], ADM_CUT, CUT_REQUEST.encode(CutRequest(GID)), 5.0)
    assert isinstance(ANSWERS.decode(answer), Busy)
    for _ in range(5):
        assert await lab.recorded(lab.clerk(), "get", "a") == "only at 2"


@pytest.mark.slow
@pair_test()
async def test_a_server_is_alone_until_the_other_one_could_go_on_without_it(lab):
    """A Paxos server accepts entries of the new epoch before it has the one that began it."""
    await lab.stop(GID, 2)
    await lab.expect(1)

    def miss_the_start():
        lab.cluster.hub.cut(lab.server(1), lab.server(2))
        lab.clock.callLater(0.15, lab.heal)

    when(lab, "before promotion", 1, miss_the_start)
    await lab.start(GID, 2)
    await lab.until(lambda: lab.view() == (1, 2) and not lab.status(1).get("alone"), 5.0)
    await lab.stop(GID, 1)
    await lab.expect(2, seconds=3.0)


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("loser", [1, 2], ids=["it led", "it followed"])
def test_the_server_that_was_left_behind_is_refused_after_a_recovery(tmp_path, monkeypatch, consensus, loser):
    """The other one has gone on alone, and was lost before its report. This one has learned of that epoch."""

    async def scenario(lab):
        await lab.expect_both(10.0)
        await lab.lead(GID, 1)
        await lab.expect_both()
        monkeypatch.setattr(Reporter, "report", lambda *_, **__: succeed(None))
        name, clerk = lab.server(loser), lab.clerk()
        await clerk.put("a", "old", timeout=5.0)
        lab.cluster.pause(lab.server(3 - loser))
        for _ in range(5 if loser == 1 else 0):  # entries that nobody else gets
            clerk.put("b", "lost", timeout=0.01).addErrback(lambda _: None)
            await lab.sleep(0.02)
        lab.cluster.kill(name)
        lab.cluster.kill(lab.server(3 - loser))
        lab.cluster.restart(lab.server(3 - loser))
        await lab.expect(3 - loser, seconds=10.0)
        await clerk.put("a", "new", timeout=5.0)
        lab.cluster.kill(lab.server(3 - loser))
        lab.cluster.restart(name)
        await lab.until(lambda: lab.cluster.replica(name) and lab.epoch(loser) == 1, 10.0)
        lab.cluster.kill(name)
        lab.cluster.checker.storage.on_restored = lambda *_: None
        recover_and_start(lab.cluster, name)
        await lab.until(lambda: lab.cluster.replica(name), 10.0)
        admin, endpoints = lab.cluster.controller_clerk("admin"), [f"sim:{name}"]
        [claim] = (await verify_readdress(admin, lab.clock, GID, endpoints, 5.0, False)).claims
        with pytest.raises(BadRequest, match=f"consists of node {3 - loser}"):
            await admin.readdress(GID, endpoints, **claim, timeout=30.0)
        lab.cluster.checker.violations.clear()

    PairLab(tmp_path, 2, consensus).run_checked(scenario)
