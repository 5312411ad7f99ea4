"""What the prefixes of ``user set --app`` allow."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.client.test_rights import plain_clerk
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import NotAuthorized
from twisted_kv.mapreduce.output import JOBS_PREFIX
from twisted_kv.operations.admin.app_permissions import MAPREDUCE, app_prefixes


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=4) as cluster:
        prefixes = app_prefixes("shop")
        cluster.run(cluster.controller_clerk().set_user("shop", reads=prefixes, writes=prefixes))
        cluster.pass_time(2)
        yield cluster


async def use(clerk: Any, kind: str, name: str) -> None:
    if kind == "key":
        await clerk.increment(f"{name}/count")
    elif kind == "queue":
        await clerk.queue(name).put("job", id="17")
        await (await clerk.queue(name).next(wait=1)).finish()
    else:
        arguments = {"lock": (), "semaphore": (2,), "election": ("me",), "once": (1, "me")}[kind]
        async with getattr(clerk, kind)(name, *arguments):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["key", "lock", "semaphore", "election", "once", "queue"])
def test_an_application_can_use_only_its_own_objects(cluster: InspectedCluster, kind: str) -> None:
    clerk = plain_clerk(cluster)
    clerk.router.caller, clerk.router.may_lack_permissions = "user:shop", True
    for name in ("shop", "shop/orders"):
        cluster.run(use(clerk, kind, name))
    for name in ("shopping", "shop-eu", "shop.eu", "sho", "other/shop"):
        with pytest.raises(NotAuthorized):
            cluster.run(use(clerk, kind, name))


def test_the_prefix_for_mapreduce_is_that_of_its_locks() -> None:
    assert f"{MAPREDUCE}/" == JOBS_PREFIX
