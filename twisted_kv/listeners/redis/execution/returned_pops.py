"""Puts popped members back if their reply does not reach the client.

A pop takes a round of replication, and a worker that leaves meanwhile would lose a job. So each connection remembers
its committed pops until their replies are sent. Pops in a MULTI or a script are not undone, because the other commands
may depend on them.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace
from twisted.logger import Logger

from twisted_kv.listeners.redis.execution.background import RETRY_SECONDS, ListenerTasks
from twisted_kv.listeners.redis.execution.jobs import Blocked, QueuedCommand
from twisted_kv.listeners.redis.execution.view import Pop, View
from twisted_kv.listeners.redis.execution.waiters import IUserStore
from twisted_kv.listeners.redis.replies import RedisError, Reply

POP_COMMANDS: Final = frozenset(
    b"lpop rpop lmpop blpop brpop blmpop spop zpopmin zpopmax zmpop bzpopmin bzpopmax bzmpop".split()
)


def undo_pop(view: View, pop: Pop) -> Reply:
    """Put members back. If the pop has emptied their collection, that keeps its deadline."""
    is_new = view.get(pop.key) is None
    if is_new and 0 < pop.deadline < view.now:
        return None
    pop.put_back(view)
    if is_new and pop.deadline and (item := view.get(pop.key)) is not None:
        view.store(pop.key, replace(item, deadline=pop.deadline))
    return None


class ReturnedPops:
    """Undoes the pops of a listener's clients.

    Attributes:
        unfinished: the pops that are being undone, and the batches that may yet pop for clients that have left.
    """

    log = Logger(__name__)

    def __init__(self, background: ListenerTasks) -> None:
        self._background = background
        self.unfinished: set[object] = set()

    def undo(self, own_store: Callable[[], IUserStore], pops: Sequence[Pop]) -> None:
        """Put members back in the background, the latest first, which restores their order."""
        jobs = [QueuedCommand(undo_pop, (pop,), (pop.key,)) for pop in reversed(pops)]
        self.unfinished.update(jobs)
        self._background.start(self._execute, own_store, jobs)

    async def _execute(self, own_store: Callable[[], IUserStore], jobs: list[QueuedCommand]) -> None:
        """Retry even after an unknown outcome, because a job that runs twice is better than a lost one."""
        while jobs := [job for job in jobs if job in self.unfinished]:
            for job, reply in zip(jobs, await own_store().execute(jobs), strict=True):
                if type(reply) is RedisError and reply.code in ("ERR", "WRONGTYPE"):
                    text = "Members popped for a Redis client that has left are lost: {error}"
                    self.log.warn(text, event="redis_pop_lost", error=str(reply))
                elif reply is not None:
                    continue
                self.unfinished.remove(job)
            if not self.unfinished.isdisjoint(jobs):
                await self._background.sleep(RETRY_SECONDS)


class UnsentPops:
    """The pops of one client whose replies have not been sent.

    Args:
        undo: puts members back.

    Attributes:
        committed: these pops, in order.
    """

    def __init__(self, undo: Callable[[Sequence[Pop]], None]) -> None:
        self._undo = undo
        self._has_left = False
        self.committed: list[Pop] = []

    def track(self, job: QueuedCommand) -> QueuedCommand:
        """Return the job of a pop command in a form that records the pop in its view."""
        return QueuedCommand(partial(self._run, job.run), job.arguments, job.keys)

    def give_back(self) -> None:
        """Undo all pops, even if they are committed later, because the client gets no more replies."""
        self._has_left = True
        self.undo_if_left()

    def undo_if_left(self) -> None:
        """Undo the committed pops if the client has left."""
        if self._has_left and self.committed:
            pops, self.committed = self.committed, []
            self._undo(pops)

    def _run(self, run: Callable[..., Reply], view: View, *arguments: Any) -> Reply:
        view.take_pop()  # of an earlier command that is not tracked
        reply = run(view, *arguments)
        if type(reply) is Blocked:
            return reply._replace(take=partial(self._run, reply.take))
        if (pop := view.take_pop()) is not None:
            view.pops.append((self, pop))
        return reply


def on_committed(view: View) -> None:
    """Pass the pops of a view whose changes were written to their clients."""
    for unsent, pop in view.pops:
        unsent.committed.append(pop)
    for unsent, _ in reversed(view.pops):
        unsent.undo_if_left()
