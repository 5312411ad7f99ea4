"""Django's cache backend.

As in Django's own backends, the async methods run the blocking ones in the request's thread, because pickling a value
such as a QuerySet can query the database.
"""

import hashlib
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Annotated, Any, Final

import msgspec
from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, default_key_func
from django.core.exceptions import ImproperlyConfigured

from twisted_kv.blocking import BadRequest, Get, GroupFull, Increment, Is, KVError, Put, Tx, ValueTooLarge
from twisted_kv.django.cache_outages import OUTAGES, outage
from twisted_kv.django.cache_values import decode_value, encode_value, is_readable
from twisted_kv.django.connection import SettingsGroup, get_clerk, log, parse_settings, store_settings
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX

KEY_CHARACTERS_MAX: Final = 512
"""A longer key is shortened and followed by its hash, so that it fits the store's limit in any alphabet."""
ATOMIC_KEYS_MAX: Final = 100
"""``set_many`` writes up to this many keys in one transaction, which costs less than a write for each shard."""
DOES_NOT_FIT: Final = (ValueTooLarge, GroupFull)
_LOCATION: Final = re.compile(r"[\w.-]*")
_MISSING: Final = sentinel("_MISSING")


class CacheOptions(SettingsGroup, frozen=True):
    """The OPTIONS of a cache.

    Attributes:
        read_timeout: the seconds after which a read counts as a miss (see ``cache_outages``), or None to raise errors.
    """

    read_timeout: Annotated[float, msgspec.Meta(gt=0, le=3600)] | None = None


def _as_async(name: str) -> Any:
    """Return a method that awaits the blocking method ``name``. Django 5.2 would instead combine other calls."""

    async def call(self: Cache, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(getattr(self, name))(*args, **kwargs)

    return call


class Cache(BaseCache):
    """A Django cache backend that keeps its values under the prefix ``APP/cache/LOCATION/``.

    ``add`` and ``incr`` are atomic. A value that is too large, or does not fit in a full group or quota, is not cached,
    and any older value is deleted. Other errors from the store are raised, unless READ_TIMEOUT is set.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._location, self._options = location or "default", params.get("OPTIONS") or {}

    def check_settings(self) -> CacheOptions:
        """Raise ImproperlyConfigured for invalid settings. Django's own checks would crash if the constructor did."""
        if not isinstance(self._location, str) or not _LOCATION.fullmatch(self._location):
            raise ImproperlyConfigured("LOCATION must be a name, such as 'pages'. Put addresses in TWISTED_KV.")
        if "MAX_ENTRIES" in self._options:
            raise ImproperlyConfigured("This cache has no MAX_ENTRIES. To limit its size, set an evicting quota.")
        return parse_settings(self._options, CacheOptions, "OPTIONS")

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return decode_value(self._read(self._stored_key(key, version)), default)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        given = {self._stored_key(key, version): key for key in keys}
        stored = self._unless_down(given, lambda: get_clerk().get_many(given, timeout=self._read_timeout)) or {}
        found = {given[name]: decode_value(value, _MISSING) for name, value in stored.items()}
        return {key: value for key, value in found.items() if value is not _MISSING}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return is_readable(self._read(self._stored_key(key, version)))

    def get_or_set(self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        if (value := self.get(key, _MISSING, version)) is not _MISSING:
            return value
        value = default() if callable(default) else default
        is_added = self._unless_down([self._stored_key(key, version)], lambda: self.add(key, value, timeout, version))
        return value if is_added is None else self.get(key, value, version)

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        name, stored, ttl = self._stored_key(key, version), encode_value(value), self.get_backend_timeout(timeout)
        if self._unless_down([name], lambda: self._put(name, stored, ttl)) is None:
            outage.delete_later([name])

    def set_many(self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        given, ttl = {self._stored_key(key, version): key for key in data}, self.get_backend_timeout(timeout)
        values = {name: encode_value(data[key]) for name, key in given.items()}
        if (failed := self._unless_down(given, lambda: self._put_many(values, ttl))) is None:
            outage.delete_later(failed := [*given])
        return [given[name] for name in failed]

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, ttl = self._stored_key(key, version), self.get_backend_timeout(timeout)
        if ttl == 0:
            return not is_readable(get_clerk().get(name, None))
        put = [Put(name, encode_value(value), ttl)]
        try:
            if done := get_clerk().transact([Is(name, exists=False)], put, [Get(name)]):
                return True
            found = done.results[0]
            return not is_readable(found.value) and bool(get_clerk().transact([Is(name, found.revision)], put))
        except DOES_NOT_FIT as error:
            _log_uncached(name, error)
            return False

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        name = self._stored_key(key, version)

        def add_delta(stored: str | bytes | None) -> str | bytes:
            if (value := decode_value(stored, _MISSING)) is _MISSING:
                raise ValueError(f"Key '{key}' not found")
            return encode_value(value + delta)

        try:
            done = get_clerk().transact([Is(name, exists=True)], [Increment(name, delta)])
        except BadRequest:  # the value, the delta or their sum is not a 64-bit integer
            return decode_value(get_clerk().update(name, add_delta), None)
        if not done:
            raise ValueError(f"Key '{key}' not found")
        return done.results[0]

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        name, ttl = self._stored_key(key, version), self.get_backend_timeout(timeout)

        def put_again(tx: Tx) -> bool:
            if not is_readable(stored := tx.get(name, None)):
                return False
            tx.delete(name) if ttl == 0 else tx.put(name, stored, ttl=ttl)
            return True

        return get_clerk().transaction(put_again)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return get_clerk().delete(self._stored_key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        get_clerk().delete_many([self._stored_key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete this cache's keys. Caches with the same LOCATION are kept if they have another KEY_PREFIX."""
        own = f"{self.key_prefix}:" if self._has_plain_prefix else ""
        get_clerk().delete_prefix(store_settings().app + self._prefix_in_app + own)

    aget_many = _as_async("get_many")
    ahas_key = _as_async("has_key")
    aget_or_set = _as_async("get_or_set")
    aset_many = _as_async("set_many")
    aincr = _as_async("incr")
    adelete_many = _as_async("delete_many")

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Return the time to live in seconds: None for no expiry, or 0 if the value must not be kept."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else as_ttl(seconds)

    @cached_property
    def _prefix_in_app(self) -> str:
        self.check_settings()  # a leftover Redis URL can contain a password, which must not end up in a key
        if self._has_plain_prefix:
            return f"/cache/{self._location}/"
        return f"/cache/{self._location}/{hashlib.sha256(str(self.key_prefix).encode()).hexdigest()[:16]}/"

    @property
    def _has_plain_prefix(self) -> bool:
        """Whether each key starts with KEY_PREFIX, up to its first colon. Otherwise a hash of it is put in front."""
        prefix = str(self.key_prefix)
        return self.key_func is default_key_func and ":" not in prefix and len(prefix) < KEY_CHARACTERS_MAX

    @cached_property
    def _read_timeout(self) -> float | None:
        return self.check_settings().read_timeout

    def _unless_down[T](self, names: Collection[str], call: Callable[[], T]) -> T | None:
        """Make a call for these keys. With READ_TIMEOUT, return None instead if the store is unavailable."""
        if self._read_timeout is None or not names:
            return call()
        if not outage.is_current:
            try:
                return call()
            except OUTAGES as error:
                outage.begin(names, self._read_timeout, error)
        return None

    def _read(self, name: str) -> str | bytes | None:
        return self._unless_down([name], lambda: get_clerk().get(name, None, timeout=self._read_timeout))

    def _stored_key(self, key: Any, version: int | None) -> str:
        name: str = self.make_and_validate_key(key, version=version)
        if len(name) > KEY_CHARACTERS_MAX:
            name = name[:KEY_CHARACTERS_MAX] + hashlib.sha256(name.encode()).hexdigest()
        return store_settings().app + self._prefix_in_app + name

    def _put_many(self, values: Mapping[str, str | bytes], ttl: float | None) -> list[str]:
        """Store values, and return the keys whose values did not fit."""
        if ttl == 0:
            get_clerk().delete_many(values)
            return []
        with suppress(*DOES_NOT_FIT):
            get_clerk().put_many(values, ttl=ttl, atomic=len(values) <= ATOMIC_KEYS_MAX)
            return []
        return [name for name, value in values.items() if not self._put(name, value, ttl)]

    def _put(self, name: str, value: str | bytes, ttl: float | None) -> bool:
        """Store a value and return True. If it cannot be kept, delete the older value, which is now stale."""
        if ttl != 0:
            try:
                get_clerk().put(name, value, ttl=ttl)
                return True
            except DOES_NOT_FIT as error:
                _log_uncached(name, error)
        get_clerk().delete(name)
        return False


def as_ttl(seconds: float) -> float:
    """Limit a lifetime to the range from 0 to the store's maximum."""
    return min(max(0.0, float(seconds)), TTL_MS_MAX / 1000)


def _log_uncached(name: str, error: KVError) -> None:
    log.warning("The value for %r was not cached: %s", name, error.text)
