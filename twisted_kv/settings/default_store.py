"""Tracks the temporary stores of tests, which replace the real store for every client of a process and its children.

pytest loads this module at every start, so it must avoid slow imports.
"""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any, Final

TEST_STORES_VARIABLE: Final = "TWISTED_KV_TEST_STORES"
"""Lists the endpoints of the running test stores for child processes. The last one is the default."""

starters: Final[list[Callable[[], None]]] = []
"""Functions that may start or end a test store when a client is about to choose its store."""
own_defaults: Final[list[str]] = []
"""The test stores of this process that replace the real store. The last one does so now."""
_own_others: Final[list[str]] = []
_INHERITED: Final = [*filter(None, os.environ.get(TEST_STORES_VARIABLE, "").split(","))]
_DJANGO_SCRIPTS: Final = (f"{os.sep}manage.py", f"{os.sep}django-admin", f"{os.sep}django{os.sep}__main__.py")
_starting: Final = threading.RLock()


def find_test_stores() -> list[str]:
    """Return the endpoints of all test stores, with the default last, or nothing if clients use their real store."""
    if "django" in sys.modules and "twisted_kv.django" not in sys.modules and is_django_testing():
        import_module("twisted_kv.django")  # an optional plugin, which adds a starter
    if starters:
        with _starting:
            for start in [*starters]:
                start()
    return listed_test_stores()


def is_django_testing() -> bool:
    """Return whether ``manage.py test`` or pytest-django runs, or another runner has set up Django's test environment.

    The first two count from the start, because they load the site before they set up that environment.
    """
    if sys.argv[1:2] == ["test"] and f"{os.sep}{sys.argv[0]}".endswith(_DJANGO_SCRIPTS):
        return True
    if "pytest_django.plugin" in sys.modules:
        settings = getattr(sys.modules.get("django.conf"), "settings", None)
        if "DJANGO_SETTINGS_MODULE" in os.environ or getattr(settings, "configured", False):
            return True
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


@contextmanager
def registered(endpoint: str, is_default: bool) -> Iterator[None]:
    """List a test store of this process. Unless it is a default, only clients that name it use it."""
    own = own_defaults if is_default else _own_others
    own.append(endpoint)
    try:
        _publish()
        yield
    finally:
        own.remove(endpoint)
        _publish()


def _publish() -> None:
    defaults = [*_INHERITED, *own_defaults]
    listed = defaults and [*_own_others, *defaults]
    _process_settings(import_module("multiprocessing.process"))[TEST_STORES_VARIABLE] = listed
    os.environ.pop(TEST_STORES_VARIABLE, None)
    if listed:
        os.environ[TEST_STORES_VARIABLE] = ",".join(listed)


def listed_test_stores() -> list[str]:
    """Like ``find_test_stores``, but start none."""
    module = sys.modules.get("multiprocessing.process")
    return _INHERITED if module is None else _process_settings(module).get(TEST_STORES_VARIABLE, _INHERITED)


def _process_settings(module: Any) -> dict[str, list[str]]:
    """Return what ``multiprocessing`` copies to each child. Its fork server passes on an outdated environment."""
    settings: dict[str, list[str]] = module.current_process()._config
    return settings
