"""Background task of the controllers' leader."""

from random import Random

from twisted.internet.task import Clock

from tests.replica.task_fakes import FakeLeader
from twisted_kv.replica.assembly import ControllerTasks
from twisted_kv.replica.tasks.reconciler import Reconciler
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster
from twisted_kv.state_machine.leader_tasks import InitCluster


def test_a_cluster_is_created_with_a_random_id():
    replica = FakeLeader()
    tasks = ControllerTasks(replica, Random(1), 16, 1000)
    reconciler = Reconciler(replica, lambda: [InitCluster()], tasks.work, Clock())
    reconciler.poke()
    found = CONTROLLER_COMMANDS.decode(replica.submitted[0])
    assert isinstance(found, CreateCluster)
    assert (len(found.cluster), found.shards, found.value_bytes_max) == (32, 16, 1000)
