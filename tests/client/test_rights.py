"""Calls of a user who may use only some keys."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import NotAuthorized, Unavailable
from twisted_kv.client.calls import bulk
from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.state_machine.commands import Read
from twisted_kv.state_machine.group import client_requests
from twisted_kv.state_machine.key_shards import shards_of


@pytest.fixture(scope="module")
def cluster() -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=3, groups=2, members=1, controllers=1, shards=8) as cluster:
        rights = {"reads": ["shop/a", "shop/c"], "writes": ["shop/a", "shop/c", "drop/", "queue/{drop}/"]}
        cluster.run(cluster.controller_clerk().set_user("web", **rights))
        cluster.pass_time(5)
        yield cluster


def plain_clerk(cluster: InspectedCluster) -> Any:
    """Return a Clerk that overrides no method, unlike those that record their calls."""
    return cluster.plain_clerk(cluster._reserve_name(""))


@pytest.fixture(params=[InspectedCluster.clerk, plain_clerk])
def web(cluster: InspectedCluster, request: pytest.FixtureRequest) -> Any:
    clerk = request.param(cluster)
    clerk.router.caller, clerk.router.may_lack_permissions = "user:web", True
    return clerk


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 8, 40])
@pytest.mark.parametrize(
    "forbidden",
    ["other", "shop/", "shop/b", "shop/z", "shop/{b}", "shop/b".ljust(KEY_BYTES_MAX, "b")],
    ids=lambda key: key[:9],
)
def test_a_call_on_many_keys_changes_none_if_one_is_forbidden(
    cluster: InspectedCluster, web: Any, count: int, forbidden: str
) -> None:
    allowed = {f"shop/{letter}{number}": "1" for letter in "ac" for number in range(count)}
    cluster.run(web.put_many(allowed))
    for call in (web.put_many, web.delete_many):
        with pytest.raises(NotAuthorized) as caught:
            cluster.run(call(dict.fromkeys([*allowed, forbidden], "2")))
        assert caught.value.definite and cluster.run(web.get_many(allowed)) == allowed
    assert cluster.run(web.delete_many(allowed)) == len(allowed)
    assert cluster.run(cluster.clerk().count("shop/")) == 0


@pytest.mark.slow
def test_a_call_on_many_keys_changes_none_after_the_right_to_one_was_revoked(cluster: InspectedCluster) -> None:
    def grant(*prefixes: str) -> None:
        cluster.run(cluster.controller_clerk().set_user("app", writes=prefixes))
        cluster.pass_time(5)

    keys, admin, app = [f"app/{number}" for number in range(10)], cluster.clerk(), plain_clerk(cluster)
    app.router.caller, app.router.may_lack_permissions = "user:app", True
    grant("app/")
    cluster.run(app.put_many(dict.fromkeys(keys, "1")))
    key_of_each_group = {app.router.gid_of(key): key for key in keys}
    assert len(key_of_each_group) == 2
    for revoked in key_of_each_group.values():
        grant(*[key for key in keys if key != revoked])
        for call in (app.put_many, app.delete_many):
            with pytest.raises(NotAuthorized) as caught:
                cluster.run(call(dict.fromkeys(keys, "2")))
            assert caught.value.definite and cluster.run(admin.get_many(keys)) == dict.fromkeys(keys, "1")


@pytest.mark.pure
@pytest.mark.parametrize("is_old", [False, True])
def test_the_permission_check_is_cheap_and_logs_no_denial_for_allowed_keys(cluster, monkeypatch, is_old) -> None:
    """Older servers ignore the question about permissions, and get one transaction for each shard."""
    prefixes, clerk, denials, probes = [chr(0x4E00 + number) for number in range(50)], plain_clerk(cluster), [], []
    cluster.run(
        cluster.controller_clerk().set_user("words", writes=[*prefixes, *["w" + each for each in prefixes[:9]]])
    )
    cluster.pass_time(5)
    clerk.router.caller, clerk.router.may_lack_permissions = "user:words", True
    denied, transact = client_requests.AccessDenied, clerk.router.transact
    monkeypatch.setattr(client_requests, "AccessDenied", lambda *facts: denials.append(facts) or denied(*facts))
    monkeypatch.setattr(clerk.router, "transact", lambda *steps: probes.append(steps) or transact(*steps))
    if is_old:
        monkeypatch.setattr(bulk, "Read", lambda *fields, permissions=False: Read(*fields))
    values = {f"{each}{number}": "" for each in prefixes for number in range(5)}
    values |= {"w" + key: "" for key in [*values][:45]}
    cluster.run(clerk.put_many(values))
    assert not denials and len(probes) == (clerk.router.known_shards if is_old else 0)
    with pytest.raises(NotAuthorized, match="the key is 'word'"):
        cluster.run(clerk.delete_many([*values, "word"]))
    assert denials and cluster.run(clerk.delete_many(values)) == len(values)


def test_the_permission_check_follows_moved_shards_and_ends_within_the_timeout() -> None:
    with InspectedCluster(groups=2, members=1, controllers=1, shards=8) as cluster:
        clerk, values = plain_clerk(cluster), dict.fromkeys(map(str, range(100)), "")
        clerk.router.may_lack_permissions = True
        cluster.run(clerk.put_many(values))
        cluster.run(cluster.controller_clerk().leave([101]))
        cluster.settle()
        cluster.kill(*cluster.groups[101])
        assert cluster.run(clerk.delete_many(values)) == 100
        cluster.pause(*cluster.groups[100])
        began = cluster.now
        with pytest.raises(Unavailable):
            cluster.run(clerk.put_many(values, timeout=3))
        assert cluster.now - began < 3.1


def test_the_keys_of_a_small_call_of_a_user_get_revisions_of_their_own(cluster: InspectedCluster, web: Any) -> None:
    keys, admin = [f"drop/{number}" for number in range(10)], cluster.clerk()
    for value in "01":  # the first call learns the feature level
        cluster.run(web.put_many(dict.fromkeys(keys, value)))
    shards, revisions = shards_of(keys, web.router.known_shards), [cluster.run(admin.entry(k)).revision for k in keys]
    assert len({*shards}) < len({*zip(shards, revisions, strict=True)}) == cluster.run(admin.delete_many(keys))


def test_the_right_to_write_is_enough_to_store_keys_and_jobs(cluster: InspectedCluster, web: Any) -> None:
    cluster.run(web.put_many({f"drop/{number}": "" for number in range(40)}))
    cluster.run(web.queue("drop").put("job"))
    assert cluster.run(cluster.clerk().count("drop/")) == 40 and cluster.run(cluster.clerk().queue("drop").clear()) == 1


def test_a_live_dictionary_is_not_empty_for_lack_of_a_right(cluster: InspectedCluster, web: Any) -> None:
    async def read(prefix: str) -> dict[str, Any]:
        async with web.live_dict(prefix) as settings:
            return dict(settings)

    cluster.run(cluster.clerk().put_many({"config/colour": "red", "shop/a": "1", "shop/b": "2"}))
    with pytest.raises(NotAuthorized, match="'config/'"):
        cluster.run(read("config/"))
    assert cluster.run(read("shop/")) == {"shop/a": "1"} and cluster.run(read("shop/c")) == {}
    cluster.run(cluster.clerk().delete_prefix("shop/"))


async def listed(found: Any) -> list[Any]:
    return [each async for each in found]


@pytest.mark.parametrize(
    "read",
    [
        lambda clerk, prefix: clerk.count(prefix),
        lambda clerk, prefix: listed(clerk.keys(prefix)),
        lambda clerk, prefix: listed(clerk.items(start=prefix, end=prefix + "z", reverse=True)),
        lambda clerk, prefix: clerk.watch(prefix).__aenter__(),
        lambda clerk, prefix: clerk.live_dict(prefix).complete,
    ],
)
def test_a_wholly_forbidden_range_does_not_look_empty(cluster: InspectedCluster, web: Any, read: Any) -> None:
    for prefix in ("shop/b", "drop/", "{tag}/"):
        with pytest.raises(NotAuthorized, match="may not read any"):
            cluster.run(read(web, prefix))
    for prefix in ("shop/", "shop/a/none/"):
        cluster.run(read(web, prefix))
    cluster.run(web.close())


def test_a_partly_readable_prefix_can_be_read_page_by_page(cluster: InspectedCluster, web: Any) -> None:
    assert cluster.run(listed(web.keys("shop/", start="shop/d"))) == []


@pytest.mark.slow
def test_a_scan_that_loses_its_permission_does_not_end_early() -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=2) as cluster:
        admin, clerk = cluster.controller_clerk(), plain_clerk(cluster)
        cluster.run(clerk.put_many({f"shop/{number}": "" for number in range(1500)}))
        cluster.run(admin.set_user("web", reads=["shop/"]))
        cluster.pass_time(2)
        clerk.router.caller = "user:web"
        cluster.run((keys := clerk.keys("shop/")).__anext__())
        cluster.run(admin.set_user("web", reads=["other/"]))
        cluster.pass_time(2)
        with pytest.raises(NotAuthorized):
            cluster.run(listed(keys))
