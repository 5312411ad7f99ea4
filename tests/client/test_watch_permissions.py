"""Watches and live dictionaries while the permissions of their user change."""

import json
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from tests.client.test_rights import plain_clerk
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import NotAuthorized
from twisted_kv.state_machine.users import Users

pytestmark = pytest.mark.slow
KEYS = {f"app/{part}/{number}": "1" for part in "ab" for number in range(4)}


class Store:
    """Two groups with KEYS, and a user who may read them."""

    def __init__(self, cluster: InspectedCluster) -> None:
        self.cluster, self.run = cluster, cluster.run
        self.admin, self.controllers = plain_clerk(cluster), cluster.controller_clerk()
        self.run(self.admin.put_many(KEYS))
        self.grant("app/")
        self.user = plain_clerk(cluster)
        self.user.router.caller, self.user.router.may_lack_permissions = "user:app", True

    def grant(self, *prefixes: str, seconds: float = 2) -> None:
        self.run(self.controllers.set_user("app", reads=prefixes, writes=prefixes))
        self.cluster.pass_time(seconds)

    def live_dict(self, prefix: str = "app/") -> Any:
        found = self.user.live_dict(prefix)
        self.run(found.complete)
        return found

    def watch(self, prefix: str = "app/", after: str | None = None) -> Any:
        watch = self.user.watch(prefix, after=after)
        self.run(watch.started)
        return watch

    def drain(self, watch: Any) -> list[Any]:
        began, changes = self.cluster.now, []
        while (change := self.run(watch.next(wait=1))) is not None:
            changes.append(change)
        assert self.cluster.now - began < 5, "no request has waited for its timeout"
        return changes


@pytest.fixture
def store() -> Iterator[Store]:
    with InspectedCluster(groups=2, members=1, controllers=1, shards=4) as cluster:
        yield Store(cluster)


def state_after(changes: list[Any]) -> dict[str, str]:
    start = max(place for place, change in enumerate(changes) if change.resync and not change.key)
    return {change.key: change.value for change in changes[start + 1 :]}


def test_a_live_dict_raises_while_its_permission_is_revoked_and_then_catches_up(store: Store) -> None:
    flags = store.live_dict()
    store.grant("lock/")
    for use in (flags.copy, lambda: store.run(flags.changed())):
        with pytest.raises(NotAuthorized, match="no longer read"):
            use()
    store.run(store.admin.put("app/a/0", "2"))
    store.grant("app/")
    assert flags.copy() == KEYS | {"app/a/0": "2"} and store.run(flags.changed(wait=1))


def test_a_live_dict_that_is_closed_while_revoked_stays_closed(store: Store) -> None:
    flags = store.live_dict()
    store.grant()
    flags.close()
    store.grant("app/")
    assert flags.is_closed


def test_a_live_dict_follows_a_narrower_and_a_wider_permission(store: Store) -> None:
    flags, unaffected = store.live_dict(), store.live_dict("app/a/")
    store.grant("app/a/")
    assert flags.copy() == unaffected.copy() == {key: "1" for key in KEYS if "/a/" in key}
    store.grant("app/a/", "app/b/")
    assert flags.copy() == KEYS and not store.run(unaffected.changed(wait=1))


@pytest.mark.parametrize("own", ["app/", "app/a/"])
def test_a_change_of_other_permissions_causes_no_resync(store: Store, own: str) -> None:
    store.grant(own)
    watch = store.watch()
    waiting = watch.next()
    store.grant(own, "other/")
    store.run(store.admin.put("app/a/0", "2"))
    change = store.run(waiting)
    assert (change.key, change.resync) == ("app/a/0", False) and store.drain(watch) == []
    assert store.drain(store.watch(after=change.position)) == []


def test_a_watch_raises_and_can_continue_with_a_resync(store: Store) -> None:
    watch = store.watch()
    store.grant()  # while nobody waits for a change
    with pytest.raises(NotAuthorized):
        store.run(watch.next(), timeout=5)
    store.run(store.admin.put("app/a/0", "2"))
    store.grant("app/")
    assert state_after(store.drain(watch)) == KEYS | {"app/a/0": "2"}


def test_a_watch_without_any_permission_does_not_start(store: Store) -> None:
    store.grant("other/")
    with pytest.raises(NotAuthorized, match="may not read any"):
        store.watch()


@pytest.mark.parametrize(("before", "after"), [("app/a/", "app/"), ("app/", "app/a/"), ("app/a/", "app/b/")])
def test_a_position_is_not_resumed_under_other_permissions(store: Store, before: str, after: str) -> None:
    store.grant(before)
    with_change, without = store.watch(), store.watch()
    store.run(store.admin.put("app/a/0", "1"))
    positions = store.run(with_change.next()).position, without.position
    store.grant(after)
    for position in positions:
        changes = store.drain(store.watch(after=position))
        assert state_after(changes) == {key: "1" for key in KEYS if key.startswith(after)}


def test_a_waiter_for_a_lock_learns_that_its_permission_is_revoked(store: Store) -> None:
    store.grant("lock/")
    store.run(store.admin.lock("deploy").acquire())
    errors: list[Any] = []
    store.user.lock("deploy", ttl=60).acquire().addErrback(errors.append)
    store.cluster.pass_time(1)
    store.grant()
    assert [error.type for error in errors] == [NotAuthorized]


def test_keys_that_were_read_under_a_passing_permission_are_read_again(store: Store, monkeypatch: Any) -> None:
    """The permission is revoked and restored between two requests for changes."""
    read_page = store.user.router.read_page

    async def read_once_without_permission(*arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        await store.controllers.set_user("app", reads=["app/a/"])
        await store.cluster.sleep(1)
        page = await read_page(*arguments, **options)
        await store.controllers.set_user("app", reads=["app/"])
        await store.cluster.sleep(1)
        return page

    monkeypatch.setattr(store.user.router, "read_page", read_once_without_permission)
    assert store.live_dict().copy() == KEYS


@pytest.mark.parametrize("seed", range(4))
def test_live_dicts_end_up_current_after_rapid_changes(seed: int) -> None:
    random, choices = Random(seed), [(), ("app/",), ("app/a/",), ("app/b/", "other/"), ("app/", "other/")]
    with InspectedCluster(seed=seed, groups=2, members=1, controllers=1, shards=4) as cluster:
        store, values = Store(cluster), dict(KEYS)
        dicts = {prefix: store.live_dict(prefix) for prefix in ("app/", "app/a/", "app/b/")}
        for step in range(1, 61):
            granted = random.choice(choices)
            store.grant(*granted, seconds=random.choice([0, 0.005, 0.02, 0.1]))
            values[key := random.choice([*KEYS])] = str(step)
            store.run(store.admin.put(key, values[key]))
            if step % 7 == 0:
                store.run(store.controllers.move(random.randrange(4), random.choice([100, 101])))
            if step % 6 == 0:
                cluster.pass_time(3)
                for prefix, found in dicts.items():
                    expected = {k: v for k, v in values.items() if k.startswith(prefix) and k.startswith(granted)}
                    try:
                        assert found.copy() == expected != {}
                    except NotAuthorized:
                        assert not expected


def as_in_older_versions(position: str) -> str:
    return json.dumps(json.loads(position)[:2])


@pytest.mark.parametrize("granted", ["app/", "app/a/", "other/"])
@pytest.mark.parametrize("origin", ["older client", "older server", "wider watch"])
def test_unchanged_permissions_cause_no_resync(
    store: Store, monkeypatch: pytest.MonkeyPatch, origin: str, granted: str
) -> None:
    store.grant(granted)
    if origin == "older server":
        monkeypatch.setattr(Users, "readable_in_pages", lambda *_: None)
        watch = store.watch()
        monkeypatch.undo()
    else:
        is_wider = origin == "wider watch" or granted == "other/"  # a watch of only forbidden keys does not start
        position = store.watch("" if is_wider else "app/").position
        watch = store.watch(after=position if origin == "wider watch" else as_in_older_versions(position))
    for value in "23":
        store.run(store.admin.put("app/a/0", value))
    expected = [] if granted == "other/" else [("2", False), ("3", False)]
    assert [(change.value, change.resync) for change in store.drain(watch)] == expected
    store.grant("app/b/")
    assert state_after(store.drain(watch)) == {key: "1" for key in KEYS if "/b/" in key}
