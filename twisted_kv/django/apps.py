"""The app's configuration, and its checks for ``manage.py check``. The checks never connect to the store."""

from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any, Final

import django
from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from twisted_kv.django.cache import Cache
from twisted_kv.django.connection import get_clerk

SESSION_ENGINE: Final = "twisted_kv.django.sessions"


class TwistedKVConfig(AppConfig):
    """Registers the checks. Django finds the ``kvworker`` command through the app."""

    name = "twisted_kv.django"
    label = "twisted_kv"
    verbose_name = "twisted-kv"

    def ready(self) -> None:
        checks.register(check_settings)
        if django.VERSION >= (6, 0):
            import_module("django.tasks")  # registers the check of task backends, even if no task is imported yet


def check_settings(**_: object) -> list[Any]:
    """Return the problems in the connection, cache and session settings. Task backends check their own settings."""
    problems = [*errors_from(get_clerk, "E001")]
    ours = [alias for alias in caches if _is_our_cache(alias)]
    for alias in ours:
        problems += errors_from(caches[alias].check_settings, "E002", f"CACHES[{alias!r}]")
    problems += _check_sessions(settings.SESSION_ENGINE, settings.SESSION_CACHE_ALIAS in ours)
    if django.VERSION < (6, 0) and "twisted_kv.django.TaskBackend" in str(getattr(settings, "TASKS", "")):
        problems.append(checks.Error("TaskBackend needs Django 6.0 or later.", id="twisted_kv.E006"))
    return problems


def errors_from(check: Callable[[], object], code: str, subject: str | None = None) -> Iterator[Any]:
    """Call a function, and yield a check error if it raises ImproperlyConfigured."""
    try:
        check()
    except ImproperlyConfigured as error:
        yield checks.Error(str(error), obj=subject, id=f"twisted_kv.{code}")


def _check_sessions(engine: str, uses_our_cache: bool) -> Iterator[Any]:
    hint = f"Set SESSION_ENGINE to {SESSION_ENGINE!r}."
    if engine.startswith("twisted_kv.") and engine != SESSION_ENGINE:
        yield checks.Error(f"{engine!r} is not a session engine.", hint, id="twisted_kv.E007")
    elif uses_our_cache and engine == "django.contrib.sessions.backends.cache":
        text = "Sessions in the cache can be evicted, and visitors are logged out during an outage."
        yield checks.Warning(text, hint, id="twisted_kv.W001")
    elif uses_our_cache and engine == "django.contrib.sessions.backends.cached_db":
        text = "The cache's key names contain session IDs, and the store's operators can see key names."
        yield checks.Warning(text, hint, id="twisted_kv.W002")


def _is_our_cache(alias: str) -> bool:
    try:
        return isinstance(caches[alias], Cache)
    except ImproperlyConfigured:  # another backend's problem
        return False
