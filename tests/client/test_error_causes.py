"""An error names its real cause, and leaves its client usable."""

import pytest

from twisted_kv import BadRequest, Unavailable
from twisted_kv.testing import SimulatedCluster

SURROGATE = "caf\udce9"


@pytest.mark.parametrize(
    "change",
    [
        lambda admin: admin.set_quota("bad", [SURROGATE], memory=9999),
        lambda admin: admin.set_user("bad", reads=[SURROGATE]),
        lambda admin: admin.remove_user(SURROGATE),
        lambda admin: admin.join({7: ["sim:a"]}, identities={7: SURROGATE}),
    ],
)
def test_invalid_text_is_refused_and_blocks_no_later_change(change):
    with SimulatedCluster(groups=1, members=1, controllers=1, shards=2) as cluster:
        admin = cluster.controller_clerk()
        with pytest.raises(BadRequest, match="surrogate"):
            cluster.run(change(admin))
        assert not admin._session._in_flight


@pytest.mark.slow
def test_a_lost_majority_is_named():
    with SimulatedCluster(groups=1, controllers=1, shards=2) as cluster:
        clerk, [(gid, servers)] = cluster.clerk(), cluster.groups.items()
        cluster.run(clerk.put("key", "value"))
        cluster.kill(servers[0])
        cluster.pause(servers[1])
        cluster.pass_time(3)
        with pytest.raises(Unavailable, match=f"group {gid}.*lost its majority: see twisted-kv status"):
            cluster.run(clerk.get("key"))
        with pytest.raises(Unavailable, match="majority"):
            cluster.run(clerk.count())
