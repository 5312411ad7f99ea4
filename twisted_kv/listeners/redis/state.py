"""The state of a listener and of each of its clients."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.constants import CONNECTIONS_DEFAULT_MIN
from twisted_kv.listeners.access.control import AccessControl, Login
from twisted_kv.listeners.redis.cursors import Cursors
from twisted_kv.listeners.redis.execution.channels import SWITCH_CHANNEL
from twisted_kv.listeners.redis.execution.jobs import QueuedCommand
from twisted_kv.listeners.redis.execution.listeners import ListenerAddress, Listeners
from twisted_kv.listeners.redis.execution.returned_pops import UnsentPops
from twisted_kv.listeners.redis.execution.shared import SharedParts
from twisted_kv.listeners.redis.execution.view import Pop, Version
from twisted_kv.listeners.redis.execution.waiters import Waiter
from twisted_kv.listeners.redis.lua.processes import LoadedScripts, LuaProcesses
from twisted_kv.listeners.redis.replies import RedisError, Reply
from twisted_kv.listeners.redis.store import RedisStore
from twisted_kv.state_machine.redis_values.stored_keys import PREFIXES
from twisted_kv.state_machine.users import INTERNAL, Users


@dataclass
class RedisListener:
    """What the clients of a listener share.

    Attributes:
        store_of: returns the store of a caller (state_machine/users).
        clients: the connected clients, by ID.
        accepted, commands: the numbers of connections and commands since startup.
        connections_max: the limit of its connections.
    """

    access: AccessControl
    store_of: Callable[[str], RedisStore]
    clock: IReactorTime
    shared: SharedParts
    clients: dict[int, RedisClient] = field(default_factory=dict)
    cursors: Cursors = field(default_factory=Cursors)
    scripts: LoadedScripts = field(default_factory=LoadedScripts)
    lua: LuaProcesses = field(init=False)
    listeners: Listeners = field(init=False)
    started_at: float = field(init=False)
    accepted: int = 0
    commands: int = 0
    connections_max: int = CONNECTIONS_DEFAULT_MIN

    def __post_init__(self) -> None:
        self.lua = LuaProcesses(self.clock, self.shared.settings)
        self.listeners = Listeners(self.shared.background)
        self.started_at = self.clock.seconds()

    def undo_pops(self, pops: Sequence[Pop]) -> None:
        """Put members back as the server, because their client may have lost its permissions."""
        self.shared.returned_pops.undo(lambda: self.store_of(INTERNAL), pops)

    def close(self) -> Deferred[None]:
        """Stop the listener's background tasks and Lua processes."""
        self.lua.close()
        return self.shared.background.close()


@dataclass
class Multi:
    """The commands queued after MULTI.

    Attributes:
        client: a copy of the client, in the database that the commands so far have selected.
        size: their approximate memory use, in bytes.
        is_refused: whether one of them was refused, so that none will be executed.
    """

    client: RedisClient
    jobs: list[QueuedCommand] = field(default_factory=list)
    size: int = 0
    is_refused: bool = False


class ConnectionActivity(NamedTuple):
    """The times and buffer sizes of a connection, for CLIENT INFO."""

    age_seconds: int = 0
    idle_seconds: int = 0
    request_bytes: int = 0
    unread_bytes: int = 0


@dataclass(eq=False)
class RedisClient:
    """The state of a connection.

    Attributes:
        peer, host: the addresses of the client and of the server (Twisted's IAddress).
        push, cut: as in ISubscriber (redis/execution/channels).
        on_waiting: called when a blocking command starts to wait.
        activity: returns the state of its connection.
        command: the name of its latest command, or of the first one in its latest batch.
        certified: the login that it has without sending a password, for example from its certificate.
        login: its current login, or None if it must authenticate.
        protocol: the version of RESP.
        names: its name, and its library's name and version.
        watched: stored key → version at WATCH.
        subscriptions: kind (redis/execution/channels) → channels or patterns.
        named_master: the master name that it last asked for, and the address that it was last given.
        unsent_pops: its pops whose replies have not been sent.
        is_blocked: whether a blocking command is under way.
        waiter: that command's waiter, if it has found nothing.
        written_keys: the keys that the waiting command needs permission to write.
        replies_to_skip: the number of replies that CLIENT REPLY suppresses, which can be infinite.
        is_cut_last: whether other clients are disconnected first when too many requests are waiting.
        has_ended: whether it has closed its connection, or at least its sending half.
        is_leaving: whether the connection is closed after the replies so far.
    """

    listener: RedisListener
    id: int
    peer: object
    host: object
    push: Callable[[Reply], None]
    cut: Callable[[], None]
    on_waiting: Callable[[], None] = lambda: None
    activity: Callable[[], ConnectionActivity] = ConnectionActivity
    command: bytes = b"NULL"
    certified: Login | None = None
    login: Login | None = None
    database: int = 0
    protocol: int = 2
    names: dict[bytes, bytes] = field(default_factory=dict)
    multi: Multi | None = None
    watched: dict[str, Version] = field(default_factory=dict)
    subscriptions: dict[str, dict[bytes, None]] = field(default_factory=dict)
    named_master: tuple[bytes, ListenerAddress] | None = None
    is_blocked: bool = False
    waiter: Waiter | None = None
    written_keys: Collection[str] = ()
    replies_to_skip: float = 0
    is_cut_last: bool = False
    has_ended: bool = False
    is_leaving: bool = False
    unsent_pops: UnsentPops = field(init=False)

    def __post_init__(self) -> None:
        # In a script's process, a client has no listener.
        self.unsent_pops = UnsentPops(lambda pops: self.listener.undo_pops(pops))

    @property
    def caller(self) -> str:
        """The client's user, as a caller string (state_machine/users)."""
        assert self.login is not None, "only authenticated clients get so far"
        return self.login.caller

    @property
    def prefix(self) -> str:
        """The prefix of the stored keys in the client's selected database."""
        return PREFIXES[self.database]

    def key(self, word: bytes) -> str:
        """Return the stored form of a key in the client's selected database."""
        return self.prefix + word.decode("latin-1")

    def may_read(self, key: str) -> bool:
        """Return whether the client's user may read a stored key, according to this server's user table."""
        return self.has_valid_login() and self.listener.access.users().may_read(self.caller, key)

    def has_valid_login(self) -> bool:
        """Return whether the client has authenticated, with a password or certificate that is still valid."""
        return self.login is not None and self.listener.access.is_valid(self.login)

    def may_keep_waiting(self, users: Users) -> bool:
        """Return whether this user table still permits the client's subscriptions and its blocking command."""
        read = [] if self.waiter is None else [*self.waiter.blocked.keys]
        for kind, names in self.subscriptions.items():
            read += [self.listener.shared.channels.key_of(kind, name) for name in names if name != SWITCH_CHANNEL]
        may_read = all(users.may_read(self.caller, key) for key in read)
        return may_read and all(users.may_write(self.caller, key) for key in self.written_keys)

    def refuse_unknown(self) -> RedisError:
        """Count a command from an unauthenticated client, and return the error for it."""
        self.listener.access.count_unknown()
        return RedisError("NOAUTH Authentication required.")

    def unsubscribe_all(self) -> None:
        """End all of the client's subscriptions."""
        for kind, names in self.subscriptions.items():
            for name in names:
                self.listener.shared.channels.remove(kind, name, self)
        self.subscriptions = {}

    def using_store(self) -> RedisStore:
        """Return a context manager for the RedisStore of the client's user, which keeps the store open."""
        return self.listener.store_of(self.caller)
