"""Django's session backend: ``SESSION_ENGINE = "twisted_kv.django.sessions"``.

Errors from the store are raised. Treating them as a missing session, as Django's cache-based backend does, would make
the middleware delete the visitor's cookie.
"""

import hashlib
from contextlib import suppress
from typing import Any

from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError

from twisted_kv.blocking import Delete, Is, Put
from twisted_kv.django.cache import as_ttl
from twisted_kv.django.connection import get_clerk, store_settings


class SessionStore(SessionBase):
    """Keeps each session in one key under ``APP/session/``, which expires with the session."""

    _session_key: str | None

    def load(self) -> Any:
        stored = None if self.session_key is None else get_clerk().get(_stored_key(self.session_key), None)
        if stored is None:
            self._session_key = None
            return {}
        return self.decode(stored)

    def exists(self, session_key: str | None) -> bool:
        return session_key is not None and get_clerk().exists(_stored_key(session_key))

    def create(self) -> None:
        while True:
            self._session_key = self._get_new_session_key()
            with suppress(CreateError):
                self.save(must_create=True)
                self.modified = True
                return

    def save(self, must_create: bool = False) -> None:
        if self.session_key is None:
            self.create()
            return
        key = _stored_key(self.session_key)
        data = self.encode(self._get_session(no_load=must_create))
        ttl = as_ttl(self.get_expiry_age())
        # The condition keeps a slow request from recreating a session after a logout.
        if not get_clerk().transact([Is(key, exists=not must_create)], [Put(key, data, ttl) if ttl else Delete(key)]):
            raise CreateError if must_create else UpdateError

    def delete(self, session_key: str | None = None) -> None:
        if (session_key := self.session_key if session_key is None else session_key) is not None:
            get_clerk().delete(_stored_key(session_key))

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because the store deletes expired sessions."""


def _stored_key(session_key: str) -> str:
    """Return the key of a session. It contains only a hash of the ID, because operators can see key names."""
    return f"{store_settings().app}/session/{hashlib.sha256(session_key.encode(errors='replace')).hexdigest()}"
