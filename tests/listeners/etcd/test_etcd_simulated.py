"""Calls of etcd clients in a simulated cluster, while leaders die and the shard moves."""

from collections.abc import Iterator
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, ensureDeferred

from tests.listeners.etcd.etcd_server import b64
from tests.support.fake_access import fake_access
from tests.support.inspected_cluster import InspectedCluster
from tests.support.limited_cluster import CAPACITY, VALUE, limited_cluster
from twisted_kv.errors import GroupFull
from twisted_kv.listeners.access.etcd_tokens import EtcdTokens
from twisted_kv.listeners.etcd.errors import EtcdError, translated
from twisted_kv.listeners.etcd.gateway import Asked, Gateway
from twisted_kv.listeners.etcd.members import MemberList
from twisted_kv.listeners.etcd.messages import Fields
from twisted_kv.listeners.etcd.space import Space
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.users import Users

SHARDS = 4
WRITES = 60


@pytest.fixture
def cluster(new_seed: int) -> Iterator[InspectedCluster]:
    with InspectedCluster(new_seed, shards=SHARDS) as cluster:
        yield cluster


def listener(cluster: InspectedCluster, name: str) -> Gateway:
    clerk = cluster.clerk(name)
    tokens = EtcdTokens(fake_access(cluster.clock, has_tls=False))
    members = MemberList(cluster.clock, "default", name)
    return Gateway(EtcdStore(Space("default"), cluster.clock, lambda caller: clerk), tokens, members)


@pytest.mark.slow
def test_an_exhausted_quota_exceeds_its_space(cluster: InspectedCluster) -> None:
    cluster.pass_time(1)
    cluster.run(cluster.controller_clerk().set_quota("etcd", ["{etcd"], memory=10 * len(VALUE)))
    put = listener(cluster, "only").calls["/v3/kv/put"]
    with pytest.raises(GroupFull, match="quota etcd") as refused:
        for number in range(100):
            cluster.run(put(Asked(Fields({"key": b64(f"key {number}"), "value": b64(VALUE)}))))
    assert str(translated(refused.value)) == "etcdserver: mvcc: database space exceeded"


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["changed", "missing", "added"])
def test_the_hash_reveals_a_corrupt_follower(damage: str) -> None:
    with InspectedCluster(groups=1, shards=1) as cluster:
        clerk, prefix = cluster.clerk(), Space("default").prefix
        cluster.run(clerk.put_many({f"{prefix}{number:03}": "right" for number in range(250)}))
        hash_keys = listener(cluster, "only").calls["/v3/maintenance/hashkv"]
        revision = cluster.run(hash_keys(Asked(Fields({}))))["header"]["revision"]
        cluster.run(clerk.put(f"{prefix}001", "newer"))
        cluster.run(clerk.delete(f"{prefix}002"))
        assert cluster.run(hash_keys(Asked(Fields({"revision": revision}))))["hash"]
        members = [cluster.member(name).server for name in cluster.groups[100]]
        follower = next(member for member in members if not member.replica.is_leader)
        keys = follower.parts.machine.shard_table.serving[0].contents.keys
        key, record = f"{prefix}200", keys.record(f"{prefix}200")
        damaged, wrong = {"changed": (key, record + "!"), "missing": (key, None), "added": (key + "a", record)}[damage]
        keys.store(damaged, wrong)
        with pytest.raises(EtcdError, match="corrupt cluster"):
            cluster.run(hash_keys(Asked(Fields({}))))
        keys.store(damaged, record if damaged == key else None)


@pytest.mark.slow
def test_the_status_reports_the_smaller_of_quota_and_capacity() -> None:
    with limited_cluster(groups=1) as cluster:
        cluster.limit()
        gateway = listener(cluster, "only")
        status = gateway.public_calls["/v3/maintenance/status"]
        assert int(cluster.run(status(Asked(Fields({}))))["dbSizeQuota"]) == CAPACITY
        quotas = Quota("all", ("",), 5000), Quota("etcd", ("{etcd",), 9000), Quota("other", ("{etcd:other}",), 2000)
        gateway._access.users = lambda: Users(quotas=quotas)
        assert int(cluster.run(status(Asked(Fields({}))))["dbSizeQuota"]) == 9000


@pytest.mark.slow
def test_a_full_group_exceeds_its_space_but_serves_locks_and_deletions() -> None:
    with limited_cluster(groups=1) as cluster:
        cluster.limit()
        gateway = listener(cluster, "only")

        def ask(path: str, **fields: Any) -> Any:
            return cluster.run(gateway.calls[f"/v3/{path}"](Asked(Fields(fields))))

        with pytest.raises(GroupFull) as refused:
            for number in range(2 * CAPACITY // len(VALUE)):
                ask("kv/put", key=b64(f"key {number}"), value=b64(VALUE))
        error = translated(refused.value)
        assert (error.code, str(error)) == (8, "etcdserver: mvcc: database space exceeded")
        lease = str(ask("lease/grant", TTL="60")["ID"])
        with pytest.raises(GroupFull):
            ask("kv/put", key=b64("leased"), value=b64("data"), lease=lease)
        assert ask("lock/lock", name=b64("name"), lease=lease)["key"]
        mutex = {"key": b64("mutex/7")}  # as the client for Go takes a lock
        is_new, put = mutex | {"target": "CREATE", "create_revision": "0"}, {"request_put": mutex | {"lease": lease}}
        assert ask("kv/txn", compare=[is_new], success=[put], failure=[{"request_range": mutex}])["succeeded"]
        assert ask("election/campaign", name=b64("office"), lease=lease, value=b64("me"))["leader"]
        ask("kv/deleterange", key=b64("key 1"), range_end=b64("key 2"))
        ask("kv/put", key=b64("new"), value=b64(VALUE))


@pytest.mark.slow
def test_a_watch_gets_every_change_once_and_in_order(cluster: InspectedCluster) -> None:
    """Also one at another listener, through the death of a leader and a move to another group."""
    first, second = listener(cluster, "first"), listener(cluster, "second")
    shard = shard_of("{etcd:default}", SHARDS)
    administrator = cluster.controller_clerk()
    seen: list[dict[str, Any]] = []

    async def send(message: dict[str, Any]) -> None:
        seen.append(message)

    async def write() -> list[tuple[int, bytes]]:
        written = []
        for number in range(WRITES):
            if number == WRITES // 3:
                owner = (await administrator.query(-1)).shards[shard]
                cluster.kill(cluster.leader(owner) or "")
            if number == WRITES // 2:
                (other,) = {100, 101} - {owner}
                moving = administrator.move(shard, other)
            fields = {"key": b64(f"key {number % 7}"), "value": b64(str(number))}
            answer = await first.calls["/v3/kv/put"](Asked(Fields(fields)))
            written.append((answer["header"]["revision"], str(number).encode()))
        await moving
        return written

    watch = {"create_request": {"key": "AA==", "range_end": "AA==", "start_revision": "1"}}
    watching = ensureDeferred(second.streams["/v3/watch"](Asked(Fields(watch)), send))
    watching.addErrback(lambda failure: failure.trap(CancelledError))
    written = cluster.run(write())
    cluster.pass_time(30)
    events = [event["kv"] for message in seen for event in message.get("events", ())]
    assert [(event["mod_revision"], event["value"]) for event in events] == written
    revisions = [int(message["header"]["revision"]) for message in seen]
    assert revisions == sorted(revisions)
    watching.cancel()
    first.close()
    second.close()


@pytest.mark.slow
def test_two_clients_never_hold_the_same_lock(cluster: InspectedCluster) -> None:
    """As tooz locks: a key is created with a lease, which ends after its holder has died."""
    first, second = listener(cluster, "first"), listener(cluster, "second")

    async def take(gateway: Gateway, lease: int) -> bool:
        await gateway.calls["/v3/lease/grant"](Asked(Fields({"TTL": 5, "ID": lease})))
        lock = {"key": b64("lock")}
        txn = {
            "compare": [{**lock, "target": "CREATE", "create_revision": 0}],
            "success": [{"request_put": {**lock, "lease": lease}}],
        }
        return "succeeded" in await gateway.calls["/v3/kv/txn"](Asked(Fields(txn)))

    assert cluster.run(take(first, 1)) is True
    for gid in cluster.groups:
        cluster.kill(cluster.leader(gid) or "")
    assert cluster.run(take(second, 2)) is False
    cluster.pass_time(20)
    assert cluster.run(take(second, 3)) is True
    first.close()
    second.close()
