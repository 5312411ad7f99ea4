"""Executes a long script's commands in the script's process, on a copy of the listener's view.

Sending a command to the listener costs several times as much, and uses the server's reactor. redis/commands/script_runs
responds to this module's messages.
"""

from collections.abc import Callable
from typing import Any, Final, cast

from twisted_kv.errors import KVError
from twisted_kv.listeners.redis.commands.table import DATA_COMMANDS, make_job
from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, IViewSource, View
from twisted_kv.listeners.redis.replies import RedisError, encode
from twisted_kv.listeners.redis.requests import Request
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.stored_keys import Item
from twisted_kv.state_machine.redis_values.tree import NotRead, TreeNode

READ_ONLY: Final = "ERR Write commands are not allowed from read-only scripts."

_WITHOUT_KEYS: Final = (b"publish", b"spublish", b"select")
_WITH_CURSORS: Final = (b"hscan", b"sscan", b"zscan")
_LOCAL: Final = {
    name: command
    for name, command in DATA_COMMANDS.items()
    if not command.can_block and name not in _WITHOUT_KEYS + _WITH_CURSORS
}
_GUESSED_STRING: Final = Item(b"0")
"""The value that GET returns for an unread key in a speculative run. Most scripts can continue with it."""


def decode_item(fields: dict[str, Any] | None) -> Item | None:
    """Decode an Item sent by the other process. Its trees can contain nodes that are not stored yet."""
    return None if fields is None else Item(**{**fields, "roots": tuple(map(_decode_node, fields["roots"]))})


def _decode_node(fields: list[Any]) -> TreeNode:
    height, keys, values, counts = fields
    if height:
        values = [child if type(child) is bytes else _decode_node(child) for child in values]
    return TreeNode(height, keys, values, counts)


class ProcessCommands:
    """Executes the commands of one script run. It implements the part of IViewSource that commands use.

    Args:
        ask: sends a message to the listener, and returns the response.
    """

    def __init__(self, ask: Callable[..., Any]) -> None:
        now, seed, self._value_bytes_max, database, self._only_reads = ask("begin")
        self._ask = ask
        self._view = View(cast(IViewSource, self), now)
        self._view.seed = seed
        absent: Any = None  # the commands here use nothing but the database
        self._client = RedisClient(absent, 0, absent, absent, absent, absent, database=database)
        self._is_trial = False
        self._wanted: list[str] = []

    def guess_key(self, key: str, now: int) -> None:
        """Return None, since this process guesses no keys."""

    def cached_page(self, key: str) -> None:
        """Return None, since this process has no page cache."""

    def value_bytes_max(self) -> int:
        """Return the cluster's value size limit."""
        return cast(int, self._value_bytes_max)

    def call(self, request: Request, protocol: int) -> bytes:
        """Return the encoded reply to a command."""
        name, view = request[0].lower(), self._view
        command = _LOCAL.get(name)
        if command is None or (len(request) != command.arity and not 0 < -command.arity <= len(request)):
            return self._call_listener(name, request, protocol)
        job = make_job(command, request, self._client)
        try:
            view.count_bytes(sum(map(len, request)))
            while True:
                try:
                    reply = job.reply(view)
                    break
                except NotRead:
                    self._load(_GUESSED_STRING if name == b"get" else None)
        except KVError as error:
            self._ask("fail", type(error).__name__, error.text)
            raise
        if self._only_reads and view.changes:
            view.changes, reply = {}, RedisError(READ_ONLY)
        return encode(reply, protocol)

    def take_wanted(self) -> list[str]:
        """Return and clear the unread keys that a speculative run has tried to use since the last call."""
        wanted, self._wanted = self._wanted, []
        return wanted

    def send_changes(self) -> None:
        """Send the used keys and the changes to the listener's view."""
        view = self._view
        if self._is_trial:
            return
        used, changes = [*view.used], [*view.changes.items()]
        for first in range(0, len(used), BATCH_KEYS):
            self._ask("changes", used[first : first + BATCH_KEYS], ())
        for first in range(0, len(changes), BATCH_KEYS):
            self._ask("changes", (), changes[first : first + BATCH_KEYS])
        view.used, view.changes = {}, {}

    def _call_listener(self, name: bytes, request: Request, protocol: int) -> bytes:
        if name not in _WITHOUT_KEYS:
            self.send_changes()
            self._view.found.clear()  # the command may change them
        reply, self._client.database = self._ask("call", request, protocol)
        return cast(bytes, reply)

    def _load(self, guess: Item | None) -> None:
        view = self._view
        keys, pages = [*view.wanted_keys], [*view.wanted_pages]
        view.wanted_keys, view.wanted_pages = {}, {}
        if self._is_trial:
            self._wanted += keys
            view.found.update(dict.fromkeys(keys, (0, guess)))
            keys = []
        if keys or pages:
            items, nodes, self._is_trial = self._ask("need", keys, pages)
            view.found.update({key: (0, decode_item(fields)) for key, fields in items})
            view.pages.update({page: _decode_node(fields) for page, fields in nodes})
