"""A simulated cluster whose groups a test joins one by one. Every checker must stay silent."""

from contextlib import contextmanager
from itertools import count

from twisted.internet.defer import ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.client.controller_clerk import abandon_group
from twisted_kv.operations.admin.lost_groups import find_lost_member
from twisted_kv.simulation.cluster.cluster import Cluster, ClusterOptions
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.configuration import shard_of


class JoiningGroups:
    def __init__(self, path, gids, shards, members, **options):
        self.world, self.shards = World(1), shards
        self.cluster = Cluster(
            self.world, str(path), ClusterOptions(members, dict.fromkeys(gids, members), shards, **options)
        )
        self.admin = self.cluster.controller_clerk("admin")

    @property
    def now(self):
        return self.world.clock.seconds()

    def close(self):
        for name in [*self.cluster.alive]:
            self.cluster.kill(name)

    def wait(self, seconds):
        self.world.run_for(seconds)

    def wait_until(self, condition, seconds=30):
        assert self.world.run_until(condition, seconds)

    def run(self, work):
        results = []
        ensureDeferred(work).addBoth(results.append)
        self.wait_until(lambda: results, 300)
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]

    def join(self, *gids):
        return self.run(self.admin.join({gid: self.cluster.endpoints(gid) for gid in gids}))

    def leave(self, *gids):
        return self.run(self.admin.leave(gids))

    def move(self, shard, gid):
        return self.run(self.admin.move(shard, gid))

    def shard_moving(self, source, destination):
        """Join the destination, and return the last shard that it gets from the source."""
        after = self.join(destination)
        return max(n for n, gid in enumerate(after.shards) if gid == destination and after.sources[n].gid == source)

    def abandon(self, gid):
        member = self.run(find_lost_member(self.admin, self.run(self.admin.query()), gid, 60))
        self.run(abandon_group(self.admin, member, 60))

    def partition(self, one, other):
        self.cluster.hub.partition(self.cluster.groups[one], self.cluster.groups[other])

    def change_addresses(self, gid):
        """Move a group to other endpoints, without telling the controllers."""
        cluster, old = self.cluster, self.cluster.endpoints(gid)
        cluster._address_changes[gid] = 1
        for before, after, name in zip(old, cluster.endpoints(gid), cluster.groups[gid], strict=True):
            cluster.hub.stop_listening(before)
            cluster.hub.listen(after, cluster.running(name).host, cluster.running(name).member.handlers)

    def machine(self, gid):
        self.wait_until(lambda: self.cluster.leader(gid))
        return self.cluster.machine(self.cluster.leader(gid))

    def phases(self, gid, shard):
        leader = self.cluster.leader(gid)
        copies = self.cluster.machine(leader).shards_status() if leader else ()
        return [copy["phase"] for copy in copies if copy["shard"] == shard]

    def key(self, shard, prefix="k"):
        return next(key for number in count() if shard_of(key := f"{prefix}{number}", self.shards) == shard)

    def tag(self, shard):
        return f"{{{self.key(shard)}}}"


@contextmanager
def joining_groups(path, gids, shards=6, members=1, **options):
    store = JoiningGroups(path, gids, shards, members, **options)
    try:
        yield store
        assert (store.cluster.checker.violations, store.cluster.hub.handler_errors) == ([], [])
    finally:
        store.close()
