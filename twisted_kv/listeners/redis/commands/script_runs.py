"""The listener's side of a Lua script: executes the script's commands on the job's view.

The first commands are sent here one by one. A longer script's process executes the rest itself
(redis/commands/process_commands), requests the keys and pages that it is missing, and returns its changes.

Reading thousands of undeclared keys one at a time would take too long. After a few such reads, the script therefore
continues as a speculative run, or *trial*, which treats unread keys as missing and only reports their names. Those keys
are then read together, and the script starts again.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from typing import Any, Final

import msgspec

from twisted_kv.common.constants import MIB
from twisted_kv.errors import BadRequest, NotAuthorized, by_name
from twisted_kv.listeners.redis.commands.connection_commands import select
from twisted_kv.listeners.redis.commands.info_commands import info
from twisted_kv.listeners.redis.commands.process_commands import READ_ONLY, decode_item
from twisted_kv.listeners.redis.commands.table import NESTED_COMMANDS, make_job, unknown_command
from twisted_kv.listeners.redis.execution.jobs import Blocked, is_long, run_all
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.lua.processes import LimitExceeded, ScriptCall, ScriptEvicted, ScriptStopped
from twisted_kv.listeners.redis.replies import Encoded, RedisError, Reply, encode
from twisted_kv.listeners.redis.requests import Request
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.stored_keys import PAGE_MARK

TRIAL_AFTER: Final = 16
"""A trial starts after this many key reads. The threshold doubles after each trial."""
FURTHER_MAX: Final = 256
FURTHER_BYTES_MAX: Final = 1 * MIB
"""The limits on the additional, already read keys or pages that are sent along with the requested ones."""

_NOT_IN_SCRIPTS: Final = frozenset(
    b"auth client cluster command config discard eval eval_ro evalsha evalsha_ro exec function hello multi psubscribe "
    b"punsubscribe quit reset script ssubscribe subscribe sunsubscribe unsubscribe unwatch watch".split()
)


class _TrialEnded(Exception):
    """Ends a speculative run (trial) that has stopped finding unread keys, or has found too many."""


async def run_script(client: RedisClient, view: View, script: ScriptCall, only_reads: bool) -> Reply:
    """Run a script and return its reply."""
    changes, message_count = {**view.changes}, len(view.messages)
    local_after, trial_after, may_be_evicted = view.settings.local_after, float(TRIAL_AFTER), True
    while True:
        run = _Run(replace(client), view, only_reads, trial_after, may_be_evicted)
        stopped: Exception | None = None
        try:
            reply = await client.listener.lua.run(client.caller, script, client.protocol, local_after, run)
            if run.wanted is None:
                return Encoded(reply)
        except (ScriptStopped, _TrialEnded) as error:
            stopped = error
        except (BadRequest, NotAuthorized) as error:
            if run.wanted is None:
                raise
            stopped = LimitExceeded(str(error))
        view.changes = {**changes}
        del view.messages[message_count:]
        if isinstance(stopped, ScriptEvicted):
            may_be_evicted = False  # otherwise slow scripts could evict each other for ever
            continue
        if run.wanted is None or type(stopped) is ScriptStopped:
            return RedisError(f"ERR {stopped}; it has changed nothing")
        # A trial's errors may be caused by its guessed values, so read its keys and run the script again.
        is_read = await _read_ahead(view, run.wanted)
        local_after, trial_after = 0, 2 * trial_after if is_read and type(stopped) is not LimitExceeded else math.inf


async def _read_ahead(view: View, keys: Iterable[str]) -> bool:
    """Read the keys that a trial found. Return False if the read is refused."""
    unread = [key for key in keys if key not in view.found]
    view.wanted_keys.update(dict.fromkeys(unread[: view.settings.keys_max - len(view.found)]))
    try:
        await view.load()
    except BadRequest, NotAuthorized:
        return False
    return True


class _Run:
    """The IScriptHost for one run. Each message from the process is named after the method that handles it.

    Attributes:
        wanted: the unread keys that the trial has found, or None if this run is not a trial.
    """

    def __init__(
        self, client: RedisClient, view: View, only_reads: bool, trial_after: float, may_be_evicted: bool
    ) -> None:
        self.may_be_evicted = may_be_evicted
        self._client = client
        self._view = view
        self._only_reads = only_reads
        self._reads_left = trial_after
        self._page_needs = self._keys_sent = self._pages_sent = 0
        self.wanted: dict[str, None] | None = None

    def count_work(self, seconds: float, processor_seconds: float) -> None:
        self._view.work_seconds += seconds
        self._view.processor_seconds += processor_seconds

    async def answer(self, verb: str, *words: Any) -> list[Any]:
        self._view.check_abandoned()
        if verb == "call":
            return await self._call(*words)
        if verb == "need":
            return await self._need(*words)
        if verb == "fail":
            raise by_name(*words)
        if verb == "begin":
            return self._begin()
        (self._changes if verb == "changes" else self._progress)(*words)
        return []

    async def _call(self, request: Request, protocol: int) -> list[Any]:
        """Execute a command. Return its encoded reply and the database that is selected afterwards."""
        view = self._view
        view.count_bytes(sum(map(len, request)))
        changes, message_count = {**view.changes} if self._only_reads else {}, len(view.messages)
        try:
            reply = await _execute(self._client, view, request)
        except RedisError as error:
            reply = error
        if self._only_reads and (view.changes != changes or len(view.messages) > message_count):
            view.changes, reply = changes, RedisError(READ_ONLY)
            del view.messages[message_count:]
        if is_long(reply):
            return [await view.source.run_in_thread(partial(encode, reply, protocol)), self._client.database]
        return [encode(reply, protocol), self._client.database]

    def _begin(self) -> list[Any]:
        """Return the state that the script's process needs in order to execute commands itself."""
        view = self._view
        seed, view.seed = view.seed, hash((view.seed,)) % 2**64
        return [view.now, seed, view.source.value_bytes_max(), self._client.database, self._only_reads]

    async def _need(self, keys: Sequence[str], pages: Sequence[str]) -> list[Any]:
        """Return the keys and pages that the script's process requests, and whether the run is now speculative."""
        view = self._view
        missing = [key for key in keys if not view.has(key)]
        self._reads_left -= bool(missing)
        if self._reads_left < 0 and self.wanted is None:
            self.wanted = {}
            return [[], [], True]
        view.wanted_keys.update(dict.fromkeys(missing))
        for page in pages:
            view.has_page(page)
        if pages:
            self._page_needs += 1
            view.want_further_pages({page.partition(PAGE_MARK)[0] for page in pages}, 4 * self._page_needs)
        await view.load()

        def item_of(key: str) -> Any:
            return view.changes[key] if key in view.changes else view.found[key][1]

        further_keys = _some(((key, item_of(key)) for key in islice(view.found, self._keys_sent, None)) if keys else ())
        further_pages = _some(islice(view.pages.items(), self._pages_sent, None) if pages else ())
        items: list[Any] = [(key, item_of(key)) for key in keys]
        nodes: list[Any] = [(page, view.pages[page]) for page in pages]
        answer = [[*chain(items, further_keys)], [*chain(nodes, further_pages)]]
        self._keys_sent += len(answer[0]) - len(keys)
        self._pages_sent += len(answer[1]) - len(pages)
        return [*answer, self.wanted is not None]

    def _changes(self, used: Sequence[str], changes: Sequence[tuple[str, Any]]) -> None:
        """Apply the script process's work to the view: mark the keys in ``used`` as read, then apply ``changes``."""
        view = self._view
        for key in used:
            view.get(key)
        for key, fields in changes:
            item = decode_item(fields)
            if item is None:
                view.delete(key)
            else:
                view.store(key, item)

    def _progress(self, wanted: Sequence[str]) -> None:
        """Record the unread keys that a speculative run has found. End the run if there are none or too many."""
        if self.wanted is not None:
            self.wanted.update(dict.fromkeys(wanted))
            if not wanted or len(self.wanted) > self._view.settings.keys_max:
                raise _TrialEnded


def _some(values: Iterable[Any]) -> Iterator[msgspec.Raw]:
    """Yield encoded values until FURTHER_MAX or FURTHER_BYTES_MAX is reached."""
    size = 0
    for value in islice(values, FURTHER_MAX):
        data = msgspec.msgpack.encode(value)
        yield msgspec.Raw(data)
        if (size := size + len(data)) > FURTHER_BYTES_MAX:
            return


async def _execute(client: RedisClient, view: View, request: Request) -> Reply:
    """Return the reply to a command of a script."""
    name = request[0].lower()
    command = NESTED_COMMANDS.get(name)
    if name == b"select" and len(request) == 2:
        return select(client, request[1])
    if name == b"info":
        return await info(client, *request[1:])
    if name in _NOT_IN_SCRIPTS or (command is not None and command.can_block and name not in (b"xread", b"xreadgroup")):
        return RedisError("ERR This Redis command is not allowed from script")
    if command is None:
        return RedisError(f"ERR Unknown Redis command called from script: {str(unknown_command(request))[4:]}")
    if len(request) != command.arity and not 0 < -command.arity <= len(request):
        return RedisError("ERR Wrong number of args calling Redis command from script")
    (reply,) = await run_all(view, [make_job(command, request, client)])
    return (
        RedisError(f"ERR {name.decode()} command is not allowed with BLOCK option from scripts")
        if type(reply) is Blocked
        else reply
    )
