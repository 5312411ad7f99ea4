"""A simulated cluster whose groups can be given little memory."""

from itertools import count, islice

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import GroupFull
from twisted_kv.common.constants import MIB
from twisted_kv.operations.cluster_status.member_status import server_status, to_wire
from twisted_kv.state_machine.key_shards import shard_of

SHARDS = 4
CAPACITY = 400_000
VALUE = "x" * 4000
REPORT_SECONDS = 5.0
"""After this time, the members, the leader and the controllers know a new capacity."""


class LimitedCluster(InspectedCluster):
    def limit(self, *names, capacity=CAPACITY):
        """Give these servers a capacity; without names, those of group 100."""
        self._open_cluster.capacities.update(dict.fromkeys(names or self.groups[100], capacity))
        self.pass_time(REPORT_SECONDS)

    def status(self, name):
        return to_wire(server_status(self.member(name).server))

    def shards_of(self, gid):
        return [shard for shard, owner in enumerate(self.newest_configuration().shards) if owner == gid]

    def keys_in(self, gid, prefix="key"):
        """Yield keys of the shards that a group has now."""
        shards = self.shards_of(gid)
        return (key for number in count() if shard_of(key := f"{prefix}{number}", SHARDS) in shards)

    def name_in(self, gid):
        """Return a name of a lock or a queue in a group."""
        return next(self.keys_in(gid, "name"))

    def fill(self, gid=100):
        """Write until a group is full; return the keys."""
        clerk, written = self.clerk(), []
        for key in islice(self.keys_in(gid, "filler"), 2 * CAPACITY // len(VALUE)):
            try:
                self.run(clerk.put(key, VALUE))
            except GroupFull:
                return written
            written.append(key)
        raise AssertionError("the group accepts more than it can hold")


def limited_cluster(members=1, groups=2, log_bytes_max=MIB, **named):
    options = {"limits_memory": True, "log_bytes_max": log_bytes_max}
    return LimitedCluster(groups=groups, members=members, controllers=1, shards=SHARDS, options=options, **named)
