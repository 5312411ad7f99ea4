"""How much a cache loses when its server's free memory, rather than its limit, determines the capacity."""

import pytest

from tests.support.limited_cluster import CAPACITY, VALUE, limited_cluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("spare_bytes", "least", "most"), [(5_000, 85, 97), (-5_000, 0, 0)])
def test_memory_that_the_process_keeps_empties_a_cache_only_in_a_full_group(monkeypatch, spare_bytes, least, most):
    with limited_cluster(groups=1) as cluster:
        cluster.limit(capacity=10 * CAPACITY)
        clerk, memory = cluster.clerk(), cluster.leading_member(100).parts.memory
        cluster.run(cluster.controller_clerk().set_quota("cache", ["cache/"], memory=10 * CAPACITY, evict=True))
        cluster.run(clerk.put_many({f"cache/{number}": VALUE for number in range(100)}))
        monkeypatch.setattr(memory, "_read", lambda reading=memory.reading: reading._replace(spare_bytes=spare_bytes))
        cluster.pass_time(30)
        assert least <= cluster.run(clerk.count("cache/")) <= most
