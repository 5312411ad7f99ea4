"""What a listener and each of its clients remember."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from twisted.internet.interfaces import IReactorTime

from twisted_kv.redis.access import Login, RedisAccess
from twisted_kv.redis.shard_queue import QueuedCommand
from twisted_kv.redis.store import RedisStore
from twisted_kv.redis.stored_keys import PREFIXES


@dataclass
class RedisListener:
    """What the clients of a listener share.

    Attributes:
        store_of: returns the store of a caller (state_machine/users).
        clients: by id.
        cursors: (caller, database, cursor of SCAN) → stored key at which it continues; the newest last.
        accepted, commands: numbers of connections and of commands since the start.
    """

    access: RedisAccess
    store_of: Callable[[str], RedisStore]
    clock: IReactorTime
    clients: dict[int, RedisClient] = field(default_factory=dict)
    cursors: OrderedDict[tuple[str, int, int], str] = field(default_factory=OrderedDict)
    accepted: int = 0
    commands: int = 0


@dataclass
class Multi:
    """The commands after MULTI.

    Attributes:
        size: about how many bytes of memory they use.
        is_refused: whether one of them was refused, so that none will be executed.
    """

    jobs: list[QueuedCommand] = field(default_factory=list)
    size: int = 0
    is_refused: bool = False


@dataclass
class RedisClient:
    """The state of a connection.

    Attributes:
        peer, host: the addresses of the client and of the server (Twisted's IAddress).
        certified: the login that it has without a secret.
        login: None: it must authenticate.
        protocol: the version of RESP.
        names: its name, and those of its library.
        watched: stored key → revision at WATCH.
        is_leaving: whether the connection is closed after the replies so far.
    """

    listener: RedisListener
    id: int
    peer: object
    host: object
    certified: Login | None = None
    login: Login | None = None
    database: int = 0
    protocol: int = 2
    names: dict[bytes, bytes] = field(default_factory=dict)
    multi: Multi | None = None
    watched: dict[str, int] = field(default_factory=dict)
    is_leaving: bool = False

    @property
    def caller(self) -> str:
        """The user (state_machine/users)."""
        assert self.login is not None, "only authenticated clients get so far"
        return self.login.caller

    @property
    def prefix(self) -> str:
        """That of the stored keys of its database."""
        return PREFIXES[self.database]

    @contextmanager
    def using_store(self) -> Iterator[RedisStore]:
        """Return the store of its user, which stays open within the block."""
        store = self.listener.store_of(self.caller)
        store.user_count += 1
        try:
            yield store
        finally:
            store.user_count -= 1
