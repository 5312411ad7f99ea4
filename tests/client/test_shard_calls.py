"""General transactions and leases, as other modules use them."""

from collections.abc import Iterator

import pytest

from twisted_kv import BadRequest
from twisted_kv.state_machine.keys.leases import LeaseChange
from twisted_kv.state_machine.transactions import Step, Transaction
from twisted_kv.testing import SimulatedCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(groups=2, controllers=1, shards=4) as cluster:
        yield cluster


def test_reads_need_no_entry_in_the_log(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        written = await clerk.router.execute("{a}", Transaction((), (Step("p", "{a}1", "x"), Step("p", "{a}2", "y"))))
        read = await clerk.router.read_steps("{a}", Transaction((), (Step("g", "{a}", end="{a~"),)))
        assert [entry[:2] for entry in read.results[0]] == [["{a}1", "x"], ["{a}2", "y"]]
        assert read.revision == written.revision
        with pytest.raises(BadRequest, match="can only read"):
            await clerk.router.read_steps("{a}", Transaction((), (Step("d", "{a}1"),)))

    cluster.run(work())


def test_a_lease_is_changed_in_one_shard(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()

    async def work() -> None:
        assert await clerk.router.change_lease("k", LeaseChange("renew", 7)) is None
        assert await clerk.router.change_lease("k", LeaseChange("grant", 7, 5000)) == 5000
        with pytest.raises(BadRequest, match="with this number already"):
            await clerk.router.change_lease("k", LeaseChange("grant", 7, 5000))
        assert await clerk.router.change_lease("k", LeaseChange("revoke", 7)) is True
        assert await clerk.router.change_lease("k", LeaseChange("revoke", 7)) is False

    cluster.run(work())
