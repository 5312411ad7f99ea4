"""Counts in a cache of Django, by the settings of the manual or at the URL in the argument."""

import sys
import time
from contextlib import suppress

import jobs
from django.conf import settings
from django.core.cache import cache
from django_settings import CACHES

own = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": sys.argv[1:]}}
settings.configure(CACHES=own if sys.argv[1:] else CACHES)
cache.set("count", 0, None)
while True:
    with suppress(Exception):
        jobs.record("executed", cache.incr("count"))
    time.sleep(0.02)
