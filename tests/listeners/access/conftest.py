"""Fixtures for the tests of logins and limits."""

import pytest

from twisted_kv.listeners.access import login_throttle
from twisted_kv.transport.rate_limit import HashedKeys


@pytest.fixture(autouse=True)
def fixed_buckets(monkeypatch):
    """With a random key, two clients share their limit of logins in one run of 4,096."""
    monkeypatch.setattr(login_throttle, "HashedKeys", lambda key: HashedKeys(bytes(len(key))))
