"""Imports the modules of the package, for tests that check all of them."""

import pkgutil
from collections.abc import Iterator
from importlib import import_module
from types import ModuleType

import twisted_kv

NEED_A_SITE = tuple(f"twisted_kv.django.{name}" for name in ("admin", "models", "outbox.models", "outbox.relay"))
"""Django can import these only in a site that has installed their apps, as tests/django does."""


def import_modules(*skipped_prefixes: str) -> Iterator[ModuleType]:
    """Import and yield every module except programs. With Django 5.2, the modules for its tasks are omitted."""
    for found in pkgutil.walk_packages(twisted_kv.__path__, "twisted_kv."):
        if found.name.endswith("__main__") or found.name.startswith(skipped_prefixes + NEED_A_SITE):
            continue
        try:
            yield import_module(found.name)
        except ModuleNotFoundError as error:
            if error.name != "django.tasks":
                raise
