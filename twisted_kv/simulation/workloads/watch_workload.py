"""A client that watches keys which others change: it must receive every change once and in order."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Final

from twisted.internet.defer import CancelledError, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.watched_changes import WatchedChanges
from twisted_kv.simulation.workloads.workload import Actor
from twisted_kv.simulation.world.world import between, chance, one_of

WATCH_SECONDS: Final = (0.3, 4.0)
"""A client watches for a time between these; then another one continues."""
NEW_SHARE: Final = 0.2
"""Share of clients that do not continue, but begin again."""
SHARED_SHARE: Final = 0.5
"""Share of clients that have another watch of the same keys."""
WAIT_SECONDS: Final = (0.05, 0.5)
PAUSE_SHARE: Final = 0.05
PAUSE_SECONDS: Final = (0.0, 1.0)


class WatchingClient(Actor):
    """Watches all keys with a prefix, with one Clerk after the other.

    Args:
        make_clerk: returns a new Clerk.
        changes: checks what is received.

    Attributes:
        is_complete: whether it has received all changes; only after ``finish``.
    """

    def __init__(
        self, make_clerk: Callable[[], Clerk], changes: WatchedChanges, prefix: str, clock: IReactorTime, random: Random
    ) -> None:
        super().__init__(clock, random)
        self.violations = changes.violations
        self.is_complete = False
        self._make_clerk = make_clerk
        self._changes = changes
        self._prefix = prefix
        self._position: str | None = None
        self._is_finishing = False

    def finish(self) -> None:
        """Watch until all changes are received. To be called when nothing changes any more."""
        self._is_finishing = True

    @property
    def missing(self) -> str:
        """Changes that have not been received, as text."""
        return self._changes.missing()

    async def _run(self) -> None:
        while not self._stopping:
            await self._act()
        self.idle = True
        while not self.is_complete:
            await self._act()

    async def _act(self) -> None:
        if chance(self._random, NEW_SHARE):
            self._position = one_of(self._random, (None, ""))
        if self._position is None:
            self._changes.begin()
        elif not self._position:
            self._changes.begin_with_state()
        clerk = self._make_clerk()
        other = clerk.watch(self._prefix)
        if chance(self._random, SHARED_SHARE):
            # Both watches share their requests, although they begin at different positions.
            ensureDeferred(_read_all(other))
            await deferLater(self._clock, between(self._random, *WAIT_SECONDS))
        else:
            other.close()
        watch = clerk.watch(self._prefix, after=self._position)
        started: list[None] = []

        def on_started(_: None) -> None:
            if not watch.is_closed:
                started.append(None)
                self._changes.started()

        watch.started.addCallbacks(on_started, lambda _: None)
        ends_at = self._clock.seconds() + between(self._random, *WATCH_SECONDS)
        while not self.is_complete and (self._is_finishing or self._clock.seconds() < ends_at):
            await self._receive(watch)
            self.is_complete = self._is_finishing and not self.missing
        if (started or self._position is not None) and chance(self._random, 0.5):
            self._position = watch.position  # this also counts what was answered without a change
        watch.close()
        other.close()
        await clerk.close()

    async def _receive(self, watch: KeyWatch) -> None:
        """Wait for a change, but not for long: a cancelled call must not lose it."""
        waiting = watch.next()
        timeout = self._clock.callLater(between(self._random, *WAIT_SECONDS), waiting.cancel)
        try:
            change = await waiting
        except CancelledError:
            return
        except KVError as error:
            self.violations.append(f"a watch fails: {error!r}")
            await deferLater(self._clock, WAIT_SECONDS[1])
            return
        finally:
            if timeout.active():
                timeout.cancel()
        self._changes.add(change)
        self._position = change.position
        if chance(self._random, PAUSE_SHARE):
            await deferLater(self._clock, between(self._random, *PAUSE_SECONDS))


async def _read_all(watch: KeyWatch) -> None:
    with suppress(KVError):
        async for _ in watch:
            pass
