"""The stored form is tested with the fixtures of the listener that writes it."""

from tests.listeners.redis.conftest import cluster, server, small_nodes

__all__ = ["cluster", "server", "small_nodes"]
