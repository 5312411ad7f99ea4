from django.conf import settings
from where import URL

settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}})
from django.core.cache import cache

cache.set("a", 1, 30)
assert cache.get("a") == 1 and not cache.add("a", 2) and cache.incr("a") == 2
assert cache.touch("a", 60) and cache.get_or_set("b", "x") == "x"
cache.set_many({"c": 1, "d": 2, "e": 3})
assert cache.get_many(["c", "d"]) == {"c": 1, "d": 2}
cache.delete_many(["c", "d"])
with cache.lock("report", timeout=10):
    assert cache.ttl("a") > 0
assert cache.delete_pattern("*") == 3
