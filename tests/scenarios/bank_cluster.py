"""A simulated cluster of three groups with an account in each, for the tests of transactions."""

from contextlib import contextmanager
from itertools import count

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import Increment
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.state_machine.key_shards import shard_of

SHARDS = 6
STEPWISE = {"batch_bytes": 0}
"""The knobs with which no transaction fits into a batch."""


class Bank:
    """A cluster with the accounts ``ann``, ``bob`` and ``eve`` in the groups 100, 101 and 102; each has 10.

    Attributes:
        withheld: verbs whose requests are lost, and collected in ``requests``.
        background: work that a test has started, and that ends with it.
    """

    def __init__(self, cluster):
        self.cluster, self.clerk, self.withheld, self.requests = cluster, cluster.clerk(), set(), []
        self.background = []
        self._owners = cluster.run(self.clerk.configuration()).shards
        self.accounts = self.ann, self.bob, self.eve = [self.key_in(gid) for gid in cluster.groups][:3]
        cluster.run(self.clerk.put_many(dict.fromkeys(self.accounts, "10")))
        hub = cluster.hub
        self._send = hub.send_request
        hub.send_request = lambda each: self.requests.append(each) if each.verb in self.withheld else self._send(each)

    def key_in(self, gid, name="account"):
        return next(key for each in count() if self._owners[shard_of(key := f"{name}{each}", SHARDS)] == gid)

    def transfer(self, source, target, clerk=None, timeout=10.0):
        return (clerk or self.clerk).transact((), [Increment(source, -1), Increment(target, 1)], timeout=timeout)

    def deliver(self):
        """Deliver the withheld requests, and all later ones."""
        self.withheld.clear()
        for request in self.requests:
            self._send(request)

    def state_of(self, gid):
        return self.cluster.leading_member(gid).machine.cross_shard

    def count_commits(self):
        """Return the number of two-phase commits of either kind."""
        machines = [self.cluster.leading_member(gid).machine for gid in self.cluster.groups]
        return sum(machine.operations.two_phase_commits for machine in machines)

    def count_aborts(self):
        return sum(self.cluster.leading_member(gid).machine.operations.aborts for gid in self.cluster.groups)

    def is_locked(self, gid):
        return self.state_of(gid).has_locks

    def wait_until(self, condition, seconds=5.0):
        assert self.cluster.pass_until(condition, seconds)

    def balances(self):
        """Return the balances, after a check that no lock and no row is left."""
        self.cluster.settle()
        return [int(self.cluster.run(self.clerk.get(key))) for key in self.accounts]


@contextmanager
def opened_bank(members=1, knobs=DEFAULT_KNOBS, groups=3):
    with InspectedCluster(groups=groups, members=members, controllers=1, shards=SHARDS, knobs=knobs) as cluster:
        yield Bank(cluster)
