"""Derives the limit of connections from the limit of open files."""

import sys
from contextlib import suppress
from typing import Final

from twisted_kv.common.constants import CONNECTIONS_DEFAULT_MAX, CONNECTIONS_DEFAULT_MIN
from twisted_kv.settings.server_settings import Settings

OTHER_FILES: Final = 224
"""The descriptors reserved for the directories, connections to other servers, and ``--web`` connections."""


def connections_max(settings: Settings) -> int:
    """Return the limit of connections to each port for clients."""
    ports = 1 + (settings.etcd is not None) + (settings.redis is not None)
    share = (_raise_limit() - OTHER_FILES) // ports
    return settings.connections_max or max(CONNECTIONS_DEFAULT_MIN, min(share, CONNECTIONS_DEFAULT_MAX))


def _raise_limit() -> int:
    """Raise the soft limit of open files to the hard one, and return it."""
    if sys.platform != "linux":
        return 1024  # Twisted uses select() on macOS, which cannot wait for more
    import resource

    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
