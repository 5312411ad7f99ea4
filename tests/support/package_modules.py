"""Imports the modules of the package, for tests that check all of them."""

import pkgutil
from collections.abc import Iterator
from importlib import import_module
from types import ModuleType

import twisted_kv


def import_modules(*skipped_prefixes: str) -> Iterator[ModuleType]:
    """Import and yield every module except programs. With Django 5.2, the modules for its tasks are omitted."""
    for found in pkgutil.walk_packages(twisted_kv.__path__, "twisted_kv."):
        if found.name.endswith("__main__") or found.name.startswith(skipped_prefixes):
            continue
        try:
            yield import_module(found.name)
        except ModuleNotFoundError as error:
            if error.name != "django.tasks":
                raise
