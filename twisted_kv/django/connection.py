"""Reads the TWISTED_KV setting, and provides the Clerks that all backends in a process share.

The blocking Clerk connects on its first call, and reconnects after a fork, so ``gunicorn --preload`` needs no hook.
"""

import logging
import os
from asyncio import AbstractEventLoop, get_running_loop
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Final

import msgspec
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed

from twisted_kv.asyncio import Clerk as AsyncClerk
from twisted_kv.blocking import BadRequest, Clerk, Credentials
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.operations.admin.app_permissions import app_prefixes
from twisted_kv.settings.default_store import find_test_stores, is_django_testing, listed_test_stores, starters
lazy from twisted_kv.testing.real_store import start_until_exit

log: Final = logging.getLogger("twisted_kv.django")


class SettingsGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="upper"):
    """The base class for a dictionary in Django's settings, whose keys are in upper case."""


class StoreSettings(SettingsGroup, frozen=True):
    """The TWISTED_KV setting.

    Attributes:
        app: the application's name, as in ``twisted-kv user set --app``. All keys and queues start with it.
        controllers, credentials, timeout, test_store: the Clerk's arguments.
    """

    app: str = "django"
    controllers: str | list[str] | None = None
    credentials: Any = None
    timeout: float = CALL_TIMEOUT_SECONDS
    test_store: bool = True

    def __post_init__(self) -> None:
        try:
            app_prefixes(self.app)
        except BadRequest as error:
            raise ValueError(error.text) from None
        if not isinstance(self.credentials, Credentials | str | os.PathLike | None):
            raise ValueError("CREDENTIALS must be the path of a credentials file, or a Credentials object")


def parse_settings[S: msgspec.Struct](value: object, kind: type[S], name: str) -> S:
    """Convert the setting called ``name`` to a struct. Raises ImproperlyConfigured if it is invalid."""
    try:
        return msgspec.convert(dict(value) if isinstance(value, Mapping) else value, kind)
    except msgspec.ValidationError as error:
        raise ImproperlyConfigured(f"{name} is invalid: {error}") from None


@cache
def store_settings() -> StoreSettings:
    """Return the TWISTED_KV setting. Raises ImproperlyConfigured if it is invalid."""
    return parse_settings(getattr(settings, "TWISTED_KV", {}), StoreSettings, "TWISTED_KV")


_clerks: Final[list[Clerk]] = []
"""The shared Clerk is the first one."""


def get_clerk() -> Clerk:
    """Return the blocking Clerk that Django's backends share in this process. Do not close it.

    While tests run, the Clerk uses a temporary store instead of the one in the settings.
    """
    if not _clerks:  # a lock could be held during a fork. If two threads race, the second Clerk never connects.
        _clerks.append(_make_clerk(Clerk))
    elif store_settings().test_store:
        find_test_stores()  # Django's test runner may have begun or ended since
    return _clerks[0]


_async_clerks: Final[dict[AbstractEventLoop, AsyncClerk]] = {}


def get_async_clerk() -> AsyncClerk:
    """Return the asyncio Clerk of the running event loop, with the same settings as ``get_clerk``. Do not close it.

    The Clerk is closed with its loop. An ASGI server has one loop, but ``async_to_sync`` and async views under WSGI
    can start a loop for each call, which then has to connect again.
    """
    try:
        loop = get_running_loop()
    except RuntimeError:
        raise RuntimeError("get_async_clerk() needs a running event loop; use get_clerk() in other code") from None
    if (clerk := _async_clerks.get(loop)) is None:
        for other in [*_async_clerks]:
            if other.is_closed():
                _async_clerks.pop(other, None)
        clerk = _async_clerks[loop] = _make_clerk(AsyncClerk)
    elif store_settings().test_store:
        find_test_stores()
    return clerk


def _make_clerk[C: (Clerk, AsyncClerk)](kind: type[C]) -> C:
    given = store_settings()
    try:
        return kind(
            given.controllers, credentials=given.credentials, timeout=given.timeout, test_store=given.test_store
        )
    except BadRequest as error:
        raise ImproperlyConfigured(f"The connection settings for twisted-kv are invalid: {error.text}") from None


def _on_setting_changed(*, setting: str, **_: object) -> None:
    if setting == "TWISTED_KV":
        store_settings.cache_clear()
        _async_clerks.clear()  # each one closes itself in its own loop
        while _clerks:
            _clerks.pop().close()


_withdrawals: Final[list[Callable[[], None]]] = []
"""Sends the clients back to the real store, if a test store was started here."""


def _follow_tests() -> None:
    if not is_django_testing():
        while _withdrawals:
            _withdrawals.pop()()
    elif not listed_test_stores():
        _withdrawals.append(start_until_exit())


setting_changed.connect(_on_setting_changed)
starters.append(_follow_tests)
