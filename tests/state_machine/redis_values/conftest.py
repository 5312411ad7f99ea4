"""The stored form is tested with the fixtures of the listener that writes it."""

from tests.listeners.redis.conftest import cluster, server

__all__ = ["cluster", "server"]
