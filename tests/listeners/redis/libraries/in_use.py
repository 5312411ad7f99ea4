"""Libraries whose own suites need containers, as programs use them. run_redis_suites.py installs and runs them."""

import os
from concurrent.futures import ThreadPoolExecutor

import flask
import flask_session
import limits
import pytest
import redis
from django.conf import settings
from django_redis.cache import RedisCache
from limits.strategies import FixedWindowRateLimiter, SlidingWindowCounterRateLimiter

SERVER = f"redis://127.0.0.1:{os.environ['REDIS_PORT']}"


def test_flask_session():
    app = flask.Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=redis.from_url(f"{SERVER}/1"))
    flask_session.Session(app)

    @app.get("/")
    def visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return {"visits": flask.session["visits"]}

    first, second = app.test_client(), app.test_client()
    assert [browser.get("/").json["visits"] for browser in (first, first, second, first)] == [1, 2, 1, 3]


@pytest.mark.parametrize("database", [0, 9])
@pytest.mark.parametrize("strategy", [FixedWindowRateLimiter, SlidingWindowCounterRateLimiter])
def test_limits_admits_exactly_the_limit(strategy, database):
    limiter = strategy(limits.storage.storage_from_string(f"{SERVER}/{database}", socket_timeout=120))
    limit = limits.parse("500/hour")
    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda _: limiter.hit(limit, "ann"), range(700))) == 500
    assert limiter.hit(limit, "bob")
    assert [limiter.get_window_stats(limit, name).remaining for name in ("ann", "bob")] == [0, 499]
    limiter.clear(limit, "ann")
    assert limiter.hit(limit, "ann")


def test_django_redis():
    settings.configure()
    cache = RedisCache(f"{SERVER}/9", {"OPTIONS": {"SOCKET_TIMEOUT": 120}})
    cache.set_many({"a": 1, "b": {"c": 2}}, timeout=3600)
    assert (cache.incr("a", 2), cache.incr("new", ignore_key_check=True)) == (3, 1)
    with pytest.raises(ValueError, match="not found"):
        cache.incr("none")
    with cache.lock("lock", timeout=600) as lock:
        assert lock.extend(600) and not cache.lock("lock").acquire(blocking=False)
    assert cache.get_many(["a", "b"]) == {"a": 3, "b": {"c": 2}} and 3000 < cache.ttl("a") <= 3600
    assert cache.delete_pattern("[ab]") == 2 and cache.keys("*") == ["new"]
