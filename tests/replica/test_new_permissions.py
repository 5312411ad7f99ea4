"""Groups learn of new permissions through their polls at the controllers."""

import pytest

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.simulation.cluster.authenticated_clients import authenticated_user


@pytest.mark.slow
def test_a_new_user_can_write_at_once_in_any_phase_of_the_poll():
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        admin = cluster.controller_clerk()
        for number in range(8):
            cluster.run(admin.set_user(name := f"user{number}", reads=[name], writes=[name]))
            cluster.pass_time(0.03)
            clerk = cluster.plain_clerk(name, authenticated_user(name))
            assert cluster.run(clerk.increment(name)) == 1
            cluster.pass_time(1.85 + 0.04 * number)
