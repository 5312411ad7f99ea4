from django.conf import settings
from django.core.cache import cache
from where import URL


def use_cache(backend):
    """Call what every cache of Django has; three keys are left."""
    settings.configure(CACHES={"default": {"BACKEND": backend, "LOCATION": URL}})
    cache.set("a", 1, 30)
    assert cache.get("a") == 1 and not cache.add("a", 2) and cache.incr("a") == 2
    assert cache.touch("a", 60) and cache.get_or_set("b", "x") == "x"
    cache.set_many({"c": 1, "d": 2, "e": 3})
    assert cache.get_many(["c", "d"]) == {"c": 1, "d": 2}
    cache.delete_many(["c", "d"])
