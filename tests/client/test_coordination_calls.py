"""Invalid names and numbers are refused before anything is sent."""

from collections.abc import Iterator
from typing import Any

import pytest

from twisted_kv import BadRequest, WrongType
from twisted_kv.client.calls.leases import Lease
from twisted_kv.testing import SimulatedCluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(groups=1, members=1, controllers=1, shards=1) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("name", "error"), [("", BadRequest), ("a}b", BadRequest), (5, WrongType), (None, WrongType), ("\ud800", WrongType)]
)
def test_names(cluster: SimulatedCluster, name: Any, error: type[Exception]) -> None:
    clerk = cluster.clerk()
    for make in (clerk.lock, lambda name: clerk.semaphore(name, 2), lambda name: clerk.election(name, "x")):
        with pytest.raises(error):
            make(name)
    with pytest.raises(error):
        cluster.run(clerk.leader(name))


def test_the_time_for_a_lease_does_not_grow_with_their_number(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_ended(lease: Lease) -> bool:
        asked.append(lease)
        return lease._is_ended

    asked: list[Lease] = []
    monkeypatch.setattr(Lease, "is_ended", property(is_ended))
    clerk = cluster.clerk()
    leases = [cluster.run(clerk.lease(5)) for _ in range(50)]
    assert len(asked) <= 50
    cluster.run(clerk.close())
    assert all(lease.is_lost for lease in leases)


def test_a_semaphore_has_at_least_one_holder(cluster: SimulatedCluster) -> None:
    for count in (0, -1, 1.5):
        with pytest.raises(BadRequest, match="at least one holder"):
            cluster.clerk().semaphore("s", count)  # type: ignore[arg-type]
