"""What the parts of a group's member do together when controllers of another cluster answer."""

from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock

from tests.replica.fake_parts import some_parts
from tests.replica.task_fakes import FakeLeader, configuration
from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.errors import Unavailable
from twisted_kv.replica.assembly import assemble_group
from twisted_kv.state_machine.commands import GROUP_COMMANDS, AdoptUsers, Configure
from twisted_kv.state_machine.configuration import empty_configuration
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import FollowUsers, NextConfiguration
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport.protocol import ANSWERS, WrongCluster

USERS = Users(4, (User("bob"),))
FOREIGN = [WrongCluster(1, "D", "C"), ConfigurationAnswer("D", configuration(2), "me", USERS)]
"""The answers of present controllers, and of those of the first release."""


def run(task, **answers):
    """Run a task of a group of cluster C; return the commands that it logs, its errors, and why the server stops."""
    machine, leader, errors, stops = GroupMachine(7), FakeLeader(), [], []
    machine.apply(1, GROUP_COMMANDS.encode(Configure("C", replace(empty_configuration(), num=1), False)))
    network = ScriptedNetwork({endpoint: ANSWERS.encode(answer) for endpoint, answer in answers.items()})
    clock = Clock()
    pool = partial(LeaderPool, clock, Random(1), network)
    log = SimpleNamespace(identity=dict, bind=lambda facts: None)
    parts = some_parts(log, peers={}, machine=machine, network=network, clock=clock, random=Random(1))
    group = assemble_group(parts, stops.append, machine, [*answers], pool, compare_seconds=0.0)
    ensureDeferred(group.make_tasks(leader).work[type(task)](task)).addErrback(errors.append)
    logged = [GROUP_COMMANDS.decode(command) for command in leader.submitted]
    return logged, [error.type for error in errors], [stop.getErrorMessage() for stop in stops]


@pytest.mark.parametrize("foreign", FOREIGN)
@pytest.mark.parametrize("task", [NextConfiguration(2), FollowUsers(3)])
def test_controllers_of_another_cluster_stop_the_server(task, foreign):
    """It adopts neither their configuration nor their users."""
    logged, errors, [reason] = run(task, c1=foreign, c2=foreign)
    assert (logged, errors) == ([], [Unavailable])
    assert reason.startswith("each controller belongs to cluster D, this group to another one: correct --controller")


@pytest.mark.parametrize("foreign", FOREIGN)
def test_one_controller_of_another_cluster_is_skipped(foreign):
    own = ConfigurationAnswer("C", configuration(1, gid=8), "", USERS)
    assert run(FollowUsers(3), c1=foreign, c2=own) == ([AdoptUsers("C", USERS)], [], [])
