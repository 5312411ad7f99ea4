"""The member list names every live listener of a space, at addresses that the requesting client can use."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.fake_access import fake_access
from tests.support.inspected_cluster import InspectedCluster
from tests.support.limited_cluster import CAPACITY, VALUE, limited_cluster
from twisted_kv import GroupFull
from twisted_kv.common.constants import ETCD_LISTENERS
from twisted_kv.listeners.access.etcd_tokens import EtcdTokens
from twisted_kv.listeners.etcd.gateway import Asked, Gateway
from twisted_kv.listeners.etcd.members import LEASE_SECONDS, REFRESH_SECONDS, ClientRoute, MemberList, Registration
from twisted_kv.listeners.etcd.messages import Fields
from twisted_kv.listeners.etcd.space import Space
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.operations.admin.compare_replicas import leave_out_listeners

pytestmark = pytest.mark.slow

ONE, TWO, THREE = URLS = [f"http://10.0.0.{number}:2379" for number in (1, 2, 3)]
DIRECT = ClientRoute(ONE, "10.0.0.1", 2379)


@pytest.fixture
def cluster(new_seed: int) -> Iterator[InspectedCluster]:
    with InspectedCluster(new_seed, shards=4) as cluster:
        yield cluster


def start(cluster: InspectedCluster, url: str, machine: str = "", space: str = "default") -> MemberList:
    members = MemberList(cluster.clock, space, f"{machine} {url}")
    members.register(Registration(url, machine), cluster.clerk)
    cluster.pass_time(REFRESH_SECONDS)
    return members


def listed(cluster: InspectedCluster, members: MemberList, route: ClientRoute = DIRECT) -> list[str]:
    return sorted([url for urls in cluster.run(members.urls_for(route)).values() for url in urls])


def test_all_listeners_of_a_space_give_the_same_list(cluster: InspectedCluster) -> None:
    start(cluster, "http://10.0.0.4:2379", space="default2")
    tokens, clerk = EtcdTokens(fake_access(cluster.clock, has_tls=False)), cluster.clerk()
    stores = [EtcdStore(Space("default"), cluster.clock, lambda caller: clerk) for _ in URLS]
    gateways = [Gateway(store, tokens, start(cluster, url)) for store, url in zip(stores, URLS, strict=True)]
    answers = [
        cluster.run(each.public_calls["/v3/cluster/member/list"](Asked(Fields({}), route=DIRECT))) for each in gateways
    ]
    members = answers[0]["members"]
    assert [answer["members"] for answer in answers] == [members] * 3
    by_id = {member["ID"]: member["clientURLs"] for member in members}
    assert [by_id[answer["header"]["member_id"]] for answer in answers] == [[url] for url in URLS]
    assert len({member["name"] for member in members}) == 3


def test_stopped_and_dead_listeners_leave_the_list(cluster: InspectedCluster) -> None:
    first, stopped, dead = [start(cluster, url) for url in URLS]
    cluster.run(stopped.close())
    assert listed(cluster, first) == [ONE, THREE]
    dead._own = None
    dead._lease.close()
    cluster.pass_time(LEASE_SECONDS + 2)
    assert listed(cluster, first) == [ONE]


def test_a_restarted_listener_replaces_its_entry(cluster: InspectedCluster) -> None:
    first, dead = start(cluster, ONE), start(cluster, TWO)
    dead._own = None
    dead._lease.close()
    start(cluster, TWO)
    for _ in range(2 * int(LEASE_SECONDS)):
        assert listed(cluster, first) == [ONE, TWO]
        cluster.pass_time(1)


def test_the_list_outlasts_an_outage_and_a_deletion(cluster: InspectedCluster) -> None:
    first, *_ = [start(cluster, url) for url in URLS]
    servers = [name for names in cluster.groups.values() for name in names]
    cluster.pass_time(REFRESH_SECONDS)
    cluster.kill(*servers)
    cluster.pass_time(3 * LEASE_SECONDS)
    assert listed(cluster, first) == URLS
    cluster.restart(*servers)
    cluster.pass_time(3 * LEASE_SECONDS)
    clerk = cluster.clerk()
    assert cluster.run(clerk.delete_prefix("", everything=True)) == 3
    lease = cluster.run(clerk.lease(60))
    cluster.run(clerk.put(f"{ETCD_LISTENERS}default/junk", '{"url": "http://["}', lease=lease))
    cluster.pass_time(2 * REFRESH_SECONDS)
    assert listed(cluster, first) == URLS


def test_scans_and_counts_omit_the_listeners_own_keys(cluster: InspectedCluster) -> None:
    start(cluster, ONE)
    clerk, data = cluster.clerk(), ["a", "{etcd-listeners", "{etcd:default}a", "{redis:1}a", "~"]

    async def keys(prefix: str = "", **options: Any) -> list[str]:
        return [key async for key in clerk.keys(prefix, **options)]

    assert cluster.run(clerk.count()) == 0
    cluster.run(clerk.put_many(dict.fromkeys([*data, "{redis:listeners}a", "{redis:waiting}a"], "")))
    assert cluster.run(keys()) == cluster.run(keys(reverse=True))[::-1] == data
    assert [cluster.run(clerk.count(prefix)) for prefix in ("", "{", "{redis:", ETCD_LISTENERS)] == [5, 3, 1, 1]
    assert cluster.run(keys("{redis:waiting}")) == ["{redis:waiting}a"]


def test_a_live_dictionary_of_all_keys_omits_them_too(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    everything, own = clerk.live_dict(""), clerk.live_dict(ETCD_LISTENERS)
    cluster.pass_time(2)
    start(cluster, ONE)
    cluster.run(clerk.put("a", "1"))
    cluster.pass_time(2)
    assert (everything.copy(), len(own)) == ({"a": "1"}, 1)


def test_a_watch_of_all_keys_passes_them_without_a_change(cluster: InspectedCluster) -> None:
    watch = cluster.clerk().watch("")
    assert cluster.run(watch.next(wait=1)) is None
    waiting = watch.next(wait=3)
    start(cluster, ONE)
    assert cluster.run(waiting) is None


def test_a_copied_key_is_not_a_member(cluster: InspectedCluster) -> None:
    """A program that copies all keys to another cluster must not send that cluster's clients to this one."""
    first, stopped, clerk = start(cluster, ONE), start(cluster, TWO), cluster.clerk()
    copies = cluster.run(clerk.get_many([f"{ETCD_LISTENERS}default/{stopped.name}"]))
    cluster.run(stopped.close())
    cluster.run(clerk.put_many(copies))
    assert copies and listed(cluster, first) == [ONE]


def test_a_full_group_accepts_a_new_listener() -> None:
    with limited_cluster(groups=1) as cluster:
        cluster.limit()
        clerk = cluster.clerk()
        with pytest.raises(GroupFull):
            for number in range(2 * CAPACITY // len(VALUE)):
                cluster.run(clerk.put(f"key {number}", VALUE))
        first, _ = start(cluster, ONE), start(cluster, TWO)
        assert listed(cluster, first) == [ONE, TWO]


def test_the_totals_of_the_hash_command_omit_the_entries(cluster: InspectedCluster) -> None:
    start(cluster, ONE)
    totals: dict[str, Any] = {"keys": 1, "content": "0"}
    cluster.run(leave_out_listeners(totals, cluster.clerk(), 10))
    assert totals["keys"] == 0


ROUTES = {
    "a forwarded port": ("http://10.0.0.1:12379", True, []),
    "a container's published port": ("http://localhost:2379", True, []),
    "a proxy": ("http://192.0.2.1:2379", True, []),
    "a proxy on the default port": ("http://etcd.example.org", True, []),
    "another name of the machine, or of a proxy": ("http://kv1.example.org:2379", True, URLS),
    "gRPC with the address of a dead listener, or of a proxy": ("http://10.0.0.9:2379", False, URLS),
    "gRPC with the address of another listener": (TWO, False, [ONE, THREE]),
}
"""Situation → the URL in the request, whether it is exact, and the other URLs that the client gets."""


def test_a_client_keeps_the_address_that_it_has_used(cluster: InspectedCluster) -> None:
    first, *_ = [start(cluster, url) for url in URLS]
    for situation, (url, is_exact, others) in ROUTES.items():
        assert listed(cluster, first, ClientRoute(url, "10.0.0.1", 2379, is_exact)) == sorted([url, *others]), situation


def test_a_client_of_the_only_listener_gets_no_other_address(cluster: InspectedCluster) -> None:
    only, proxy = start(cluster, ONE), "http://proxy.example.org:2379"
    assert listed(cluster, only, ClientRoute(proxy, "10.0.0.1", 2379)) == [proxy]
    assert listed(cluster, only, ClientRoute(TWO, "10.0.0.1", 2379, is_exact=False)) == [ONE, TWO], "TWO may be dead"


def test_an_ipv4_client_of_a_dual_stack_listener_gets_all_members(cluster: InspectedCluster) -> None:
    first, _ = start(cluster, "http://kv1:2379", "kv1"), start(cluster, TWO, "kv2")
    assert listed(cluster, first, ClientRoute(ONE, "::ffff:10.0.0.1", 2379)) == [ONE, TWO, "http://kv1:2379"]


def test_loopback_addresses_are_only_for_clients_on_their_machine(cluster: InspectedCluster) -> None:
    first = start(cluster, ONE, "kv1")
    start(cluster, "http://127.0.0.1:2381", "kv1")
    start(cluster, "http://127.0.0.1:2382", "kv2")
    assert listed(cluster, first) == [ONE]
    local = ClientRoute("http://127.0.0.1:2379", "127.0.0.1", 2379)
    assert listed(cluster, first, local) == [ONE, local.url, "http://127.0.0.1:2381"]
