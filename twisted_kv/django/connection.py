"""Reads the TWISTED_KV setting, and provides the Clerk that all backends in a process share.

The Clerk connects on its first call, and reconnects after a fork, so ``gunicorn --preload`` needs no hook.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from functools import cache
from typing import Any, Final

import msgspec
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed

from twisted_kv.admin.app_permissions import app_prefixes
from twisted_kv.blocking import BadRequest, Clerk, Credentials
from twisted_kv.constants import CALL_TIMEOUT_SECONDS, TESTING_VARIABLE

log: Final = logging.getLogger("twisted_kv.django")


class SettingsGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="upper"):
    """The base class for a dictionary in Django's settings, whose keys are in upper case."""


class StoreSettings(SettingsGroup, frozen=True):
    """The TWISTED_KV setting.

    Attributes:
        app: the application's name, as in ``twisted-kv user set --app``. All keys and queues start with it.
        controllers, credentials, timeout: the Clerk's arguments.
    """

    app: str = "django"
    controllers: str | list[str] | None = None
    credentials: Any = None
    timeout: float = CALL_TIMEOUT_SECONDS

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


_clerks: Final[dict[bool, Clerk]] = {}
"""The shared Clerk, keyed by whether it is for a temporary test store."""


def get_clerk() -> Clerk:
    """Return the blocking Clerk that Django's backends share in this process. Do not close it.

    While the test runner or a pytest fixture provides a temporary store, the Clerk uses that store instead of the one
    in the settings.
    """
    is_testing = TESTING_VARIABLE in os.environ
    # A lock could be held during a fork. If two threads race, the discarded Clerk has not connected yet.
    return _clerks.get(is_testing) or _clerks.setdefault(is_testing, _make_clerk(is_testing))


def _make_clerk(is_testing: bool) -> Clerk:
    given = store_settings()
    try:
        if is_testing:
            return Clerk(timeout=given.timeout)
        return Clerk(given.controllers, credentials=given.credentials, timeout=given.timeout)
    except BadRequest as error:
        raise ImproperlyConfigured(f"The connection settings for twisted-kv are invalid: {error.text}") from None


def _on_setting_changed(*, setting: str, **_: object) -> None:
    if setting == "TWISTED_KV":
        store_settings.cache_clear()
        while _clerks:
            _clerks.popitem()[1].close()


setting_changed.connect(_on_setting_changed)
