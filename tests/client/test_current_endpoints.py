"""A client inside a server follows the controllers that this server knows, also after it was idle."""

from random import Random

import pytest

from tests.client.fake_cluster import FakeCluster
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.routing.current_endpoints import CurrentEndpoints


@pytest.mark.parametrize(("kind", "method"), [(Clerk, "configuration"), (ControllerClerk, "query")])
def test_a_client_does_not_dial_controllers_that_were_replaced_while_it_was_idle(kind, method):
    cluster, known = FakeCluster(), ["gone"]
    clerk = kind(CurrentEndpoints(lambda: known), cluster.clock, Random(0), cluster.network)
    known[:] = cluster.controller_clerk().controllers
    assert cluster.result(getattr(clerk, method)()).groups
    assert "gone" not in [endpoint for endpoint, _ in cluster.network.calls]
    clerk.close()
