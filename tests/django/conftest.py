"""Configures Django in the test process. The tests of a file share a store, and each test has its own app name."""

from collections.abc import Iterator
from itertools import count

import pytest

from twisted_kv.testing.real_store import RealStore, default_store

APP_NUMBERS = count()
SETTINGS = {
    "SECRET_KEY": "for tests only",
    "INSTALLED_APPS": ["twisted_kv.django", "tests.django.shop"],
    "CACHES": {"default": {"BACKEND": "twisted_kv.django.Cache"}},
    "SESSION_ENGINE": "twisted_kv.django.sessions",
    "DATABASES": {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    "LOGGING_CONFIG": None,
    "TIME_ZONE": None,  # otherwise Django would change the time zone of the test process
}


@pytest.fixture(scope="module")
def store() -> Iterator[RealStore]:
    with default_store() as store:
        yield store


@pytest.fixture
def change_settings() -> Iterator:
    """Return a function that overrides settings until the end of the test."""
    import django
    from django.conf import settings
    from django.test import override_settings

    if not settings.configured:
        settings.configure(**SETTINGS)
        django.setup()
    overrides = []

    def change(**values) -> None:
        overrides.append(override_settings(**values))
        overrides[-1].enable()

    change(TWISTED_KV={})  # so that the shared Clerk is closed afterward
    yield change
    for each in reversed(overrides):
        each.disable()


@pytest.fixture
def app(store: RealStore, change_settings) -> str:
    """Return the name of a new application in the store."""
    name = f"shop{next(APP_NUMBERS)}"
    change_settings(TWISTED_KV={"APP": name, "TIMEOUT": 120})
    return name
