from django_cache_calls import cache, use_cache

use_cache("django.core.cache.backends.redis.RedisCache")
cache.clear()
