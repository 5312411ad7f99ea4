from django_cache_calls import cache, use_cache

use_cache("django_redis.cache.RedisCache")
with cache.lock("report", timeout=10):
    assert cache.ttl("a") > 0
assert cache.delete_pattern("*") == 3
