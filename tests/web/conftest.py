"""Fixtures for the tests of the HTTP server and the console."""

import pytest

from twisted_kv.transport.rate_limit import HashedKeys
from twisted_kv.web import login_throttle


@pytest.fixture(autouse=True)
def fixed_buckets(monkeypatch):
    """With a random key, two clients share their limit of logins in one run of 4,096."""
    monkeypatch.setattr(login_throttle, "HashedKeys", lambda key: HashedKeys(bytes(len(key))))
