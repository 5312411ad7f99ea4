"""What the cache adds to Django's contract, which run_django_suites checks."""

import asyncio
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from functools import partial

import pytest
from django.core.cache import cache, caches

from tests.support.real_processes import wait_until
from twisted_kv import GroupFull, Unavailable
from twisted_kv.blocking import ControllerClerk
from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.django import get_clerk
from twisted_kv.django.cache_outages import outage
from twisted_kv.django.sessions import SessionStore

pytestmark = [pytest.mark.usefixtures("app"), pytest.mark.filterwarnings("ignore:Cache key")]
OURS = {"BACKEND": "twisted_kv.django.Cache"}
TOO_LARGE = b"x" * (2 << 20)


@pytest.mark.parametrize("value", [None, "", "12", b"12", 0, -7, True, 1 << 70, 1.5, {"a": [Decimal(1)]}])
def test_values_keep_their_type(value) -> None:
    cache.set("k", value)
    assert [(each, type(each)) for each in (cache.get("k", "none"), cache.get_many(["k", "no"])["k"])] == [
        (value, type(value))
    ] * 2


def test_add_and_incr_are_atomic() -> None:
    async def increment() -> None:
        await asyncio.gather(*[cache.aincr("n") for _ in range(8)])

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: cache.add("n", 0), range(8))) == 1
        assert sorted(pool.map(lambda _: cache.incr("n"), range(24))) == [*range(1, 25)]
        [*pool.map(lambda _: asyncio.run(increment()), range(3))]
    assert cache.get("n") == 48


@pytest.mark.parametrize(("value", "delta"), [(1, 2), (1.5, 1), (1, 0.5), ((1 << 63) - 1, 1), (1 << 70, -(1 << 70))])
def test_incr_takes_any_number_and_keeps_the_timeout(app: str, value, delta) -> None:
    cache.set("n", value, 1000)
    assert cache.incr("n", delta) == cache.get("n") == value + delta
    assert 900 < get_clerk().entry(f"{app}/cache/default/:1:n").ttl <= 1000


def test_incr_does_not_create_a_key() -> None:
    for delta in (1, 0.5):
        with pytest.raises(ValueError, match="not found"):
            cache.incr("n", delta)
    assert not cache.has_key("n")


def test_timeouts(app: str) -> None:
    cache.set_many({"forever": 1, "touched": 1, "zero": 1, "negative": 1}, None)
    cache.set("default", 1)
    cache.set("huge", 1, 1e12)
    cache.set("zero", 1, 0)
    cache.set_many({"negative": 1}, -1)
    assert cache.touch("touched", 50) and cache.add("never", 1, 0) and not cache.add("default", 1, 0)
    ttls = {key.rpartition(":")[2]: get_clerk().entry(key).ttl for key in get_clerk().keys(f"{app}/")}
    assert ttls.pop("forever") is None and ttls.pop("huge") > 1e9
    assert ttls == {"default": pytest.approx(300, abs=40), "touched": pytest.approx(50, abs=40)}


def test_clear_keeps_other_caches_and_data(app: str, change_settings) -> None:
    others = {"prefixed": {**OURS, "KEY_PREFIX": "p"}, "named": {**OURS, "LOCATION": "default2"}}
    change_settings(CACHES={"default": OURS, **others})
    get_clerk().put(f"{app}/order/1", "lamp")
    for alias in caches:
        caches[alias].set("k", alias)
    cache.set("k", "newer", version=2)
    cache.clear()
    kept = ["cache/default/p:1:k", "cache/default2/:1:k", "order/1"]
    assert [*get_clerk().keys(f"{app}/")] == [f"{app}/{key}" for key in kept]


def test_long_keys_stay_distinct() -> None:
    cache.set_many({"€" * 5000 + end: end for end in "ab"})
    assert [cache.get("€" * 5000 + end) for end in "abc"] == ["a", "b", None]


def test_an_oversized_value_is_not_cached_and_leaves_no_stale_one(caplog) -> None:
    cache.set_many({"a": "old", "b": "old"})
    cache.set("a", TOO_LARGE)
    assert cache.set_many({"b": TOO_LARGE, "c": "new"}) == ["b"]
    assert cache.add("d", TOO_LARGE) is False and cache.get_or_set("d", TOO_LARGE) == TOO_LARGE
    assert cache.get_many("abcd") == {"c": "new"}
    assert caplog.text.count("was not cached") == 4


def test_a_full_store_is_like_an_oversized_value_but_an_outage_is_an_error(monkeypatch) -> None:
    def put(*_, **__):
        raise error

    cache.set("k", "old")
    monkeypatch.setattr(get_clerk(), "put", put)
    error = Unavailable("no leader")
    with pytest.raises(Unavailable):
        cache.set("k", "new")
    error = GroupFull("full")
    cache.set("k", "new")
    assert cache.get("k") is None


@pytest.mark.slow
def test_an_evicting_quota_limits_the_cache_and_keeps_sessions(app: str) -> None:
    (session := SessionStore()).create()
    with ControllerClerk() as admin:
        admin.set_quota(app, prefixes=[f"{app}/cache/"], memory=1 << 20, evict=True)
    for number in range(100):
        cache.set(f"page/{number}", b"x" * 100_000)
    wait_until(lambda: get_clerk().count(f"{app}/cache/") <= 11, "the cache fits its quota")
    assert session.exists(session.session_key)


class Exploit:
    def __reduce__(self):
        return pytest.fail, ("a pickle from the store was loaded",)


def test_only_signed_pickles_are_loaded(app: str, change_settings) -> None:
    cache.set("k", "value")
    signature = get_clerk().get(f"{app}/cache/default/:1:k")[:32]
    for planted in (pickle.dumps(Exploit()), signature + pickle.dumps(Exploit()), b"", "text"):
        get_clerk().put(f"{app}/cache/default/:1:planted", planted)
        assert (cache.get("planted", "missing"), cache.get_many(["planted"])) == ("missing", {})
    change_settings(SECRET_KEY="another one")
    assert cache.get("k") is None
    change_settings(SECRET_KEY_FALLBACKS=["for tests only"])
    assert cache.get("k") == "value"


def test_an_entry_signed_with_a_dropped_key_is_missing_for_every_method(change_settings) -> None:
    cache.set_many(dict.fromkeys(["has", "touch", "add", "zero", "menu", "incr"], 1.5), None)
    change_settings(SECRET_KEY="another one")
    assert not cache.has_key("has") and not cache.touch("touch") and cache.add("zero", 1, 0)
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(lambda _: cache.add("add", "new"), range(8))) == 1
    assert [cache.get_or_set("menu", value) for value in ("tea", "cake")] == ["tea", "tea"]
    with pytest.raises(ValueError, match="not found"):
        cache.incr("incr")


def test_touch_reads_the_value_once(monkeypatch) -> None:
    def count_read(router, verb, *args, **kwargs):
        verbs.append(verb)
        return begin(router, verb, *args, **kwargs)

    cache.set("k", "value")
    begin, verbs = KeyRouter.begin, []
    monkeypatch.setattr(KeyRouter, "begin", count_read)
    assert cache.touch("k", 1000) and len(verbs) == 2


def test_a_lock_holds_in_both_directions_while_a_new_key_is_deployed(change_settings) -> None:
    assert cache.add("old lock", "old")
    change_settings(SECRET_KEY="another one", SECRET_KEY_FALLBACKS=["for tests only", "oldest"])
    assert cache.add("new lock", "new") and not cache.add("old lock", "new")
    change_settings(SECRET_KEY="for tests only", SECRET_KEY_FALLBACKS=[])
    assert not cache.add("new lock", "old") and cache.get("new lock") == "new"
    change_settings(SECRET_KEY="unrelated")
    assert cache.get("new lock") is None


def key_without_prefix(key, prefix, version) -> str:
    return f"{version}:{key}"


def test_clear_keeps_caches_with_any_other_prefix(change_settings) -> None:
    plain = ["", "shop", "shop:", "shop:eu", "shop:1", "1", "x" * 600 + "a", "x" * 600 + "b"]
    settings = [{"KEY_PREFIX": prefix} for prefix in plain]
    settings += [{"KEY_PREFIX": prefix, "KEY_FUNCTION": key_without_prefix} for prefix in ("pages", "locks")]
    change_settings(CACHES={"default": OURS, **{str(n): OURS | each for n, each in enumerate(settings)}})
    everyone = [caches[str(n)] for n in range(len(settings))]
    for cleared in everyone:
        for each in everyone:
            each.set("k", 1)
        cleared.clear()
        assert [each for each in everyone if not each.has_key("k")] == [cleared]


@pytest.fixture
def failed_calls(change_settings, monkeypatch):
    """Set READ_TIMEOUT, and return a list of the calls that requests make, which all fail until the list has None."""
    change_settings(CACHES={"default": {**OURS, "OPTIONS": {"READ_TIMEOUT": 100}}})
    cache.set_many({"kept": "old", "set": "old", "many": "old"})
    calls, clerk = [], get_clerk()

    def fail(method, *args, **kwargs):
        if None in calls:
            return method(*args, **kwargs)
        if not threading.current_thread().daemon:
            calls.append(method)
        raise Unavailable("no leader")

    for name in ("get", "get_many", "put", "put_many", "delete", "delete_many", "transact", "transaction", "increment"):
        monkeypatch.setattr(clerk, name, partial(fail, getattr(clerk, name)))
    yield calls
    calls.append(None)
    wait_until(lambda: not outage.is_current, "the outage ends")


@pytest.mark.parametrize("first", [lambda: cache.get("kept"), lambda: cache.set("set", "new")])
def test_with_a_read_timeout_only_the_first_call_of_an_outage_waits(failed_calls, first) -> None:
    first()
    assert (cache.get("kept", "miss"), cache.get_many(["kept"]), cache.has_key("kept")) == ("miss", {}, False)
    assert cache.get_or_set("kept", "new") == asyncio.run(cache.aget_or_set("kept", lambda: "new")) == "new"
    cache.set("set", "new")
    assert cache.set_many({"many": "new"}) == ["many"] and len(failed_calls) == 1
    for method in (cache.delete, cache.incr, cache.touch, lambda key: cache.add(key, 1)):
        with pytest.raises(Unavailable):
            method("kept")
    failed_calls.append(None)
    wait_until(lambda: not outage.is_current, "the outage ends without a request")
    assert cache.get_many(["kept", "set", "many"]) == {"kept": "old"}


def test_a_read_of_an_unreachable_store_ends_after_the_read_timeout(change_settings, tmp_path) -> None:
    change_settings(
        TWISTED_KV={"CONTROLLERS": f"unix:{tmp_path}/none", "TEST_STORE": False, "TIMEOUT": 3600},
        CACHES={"default": {**OURS, "OPTIONS": {"READ_TIMEOUT": 0.05}}},
    )
    assert cache.get("k", "miss") == "miss" and outage.is_current
    change_settings(TWISTED_KV={})
    wait_until(lambda: not outage.is_current, "the outage ends with its Clerk")
