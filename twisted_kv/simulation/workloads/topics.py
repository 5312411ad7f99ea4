"""Clients that publish and read a topic's events.

They check that each number belongs to one event, that readers see every event in order, and that the writes of a
transaction that finishes an event take effect once. The reference model checks each request where it is executed.
"""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import CancelledError
from twisted.internet.task import deferLater

from twisted_kv.client.calls.optimistic import Tx
from twisted_kv.client.calls.transactions import Increment, Publish
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.topic_consumer import ConsumedEvent
from twisted_kv.errors import BadRequest, EventsMissed, KVError, LeaseLost
from twisted_kv.simulation.workloads import fenced_writes
from twisted_kv.simulation.workloads.actor import ClerkOwner, ClientContext
from twisted_kv.simulation.workloads.coordination import TTL_SECONDS
from twisted_kv.simulation.workloads.queues import WAIT_SECONDS, WORK_SECONDS, for_a_while
from twisted_kv.simulation.world.world import between, chance, one_of

PREFIX: Final = "topic/"
ROUNDS_MAX: Final = 4
"""The maximum number of rounds per Clerk."""
SHORT_KEEP_SECONDS: Final = 1.0
SHORT_KEEP_SHARE: Final = 0.25
"""Share of runs in which events expire, so that readers fall behind."""


class EventRecords:
    """What the clients of a topic have seen.

    Args:
        has_lost_writes: returns whether one of their shards has lost writes, after which nothing is checked.
        expires: whether events expire during the run.

    Attributes:
        values, numbers: the value of each number, and the number of each value.
        acknowledged: the highest number that a publisher has received.
        finished: the consumer and number of the events whose transactions are known to have committed.
    """

    def __init__(self, has_lost_writes: Callable[[], bool], expires: bool) -> None:
        self.expires = expires
        self.values: dict[int, str] = {}
        self.numbers: dict[str, int] = {}
        self.acknowledged = 0
        self.finished: set[tuple[str, int]] = set()
        self.violations: list[str] = []
        self._has_lost_writes = has_lost_writes

    def expect(self, holds: bool, otherwise: str) -> None:
        """Record a violation unless the condition holds."""
        if not holds and not self._has_lost_writes():
            self.violations.append(otherwise)

    def see(self, number: int, value: str) -> None:
        """Record an event."""
        self.expect(self.values.setdefault(number, value) == value, f"event {number} is also {value}")
        self.expect(self.numbers.setdefault(value, number) == number, f"the event {value} also has the number {number}")


class TopicClient(ClerkOwner):
    """Publishes, follows and consumes events, through a series of Clerks.

    Args:
        other_tag: a tag in another shard, for cross-shard transactions.
    """

    def __init__(self, context: ClientContext, topic: str, other_tag: str, records: EventRecords) -> None:
        super().__init__(context)
        self.violations = records.violations
        self._topic = topic
        self._records = records
        self._published_key = f"{fenced_writes.PREFIX}{{{other_tag}}}/published"
        self._count = self._followed = 0
        self._position, self._consumer = "0", "all"

    async def _act(self) -> None:
        clerk = self._make_clerk()
        clerk.timeout = self._timeout
        topic = clerk.topic(self._topic, keep=SHORT_KEEP_SECONDS if self._records.expires else None)
        reader = topic.follow(self._position)
        consumer = topic.consumer(self._consumer, ttl=one_of(self._random, TTL_SECONDS))
        for _ in range(one_of(self._random, range(1, ROUNDS_MAX + 1))):
            if self._stopping or clerk.is_closed:
                break
            try:
                if chance(self._random, 0.7):
                    await self._publish(clerk)
                await self._follow(reader)
                await self._consume(clerk, consumer)
            except EventsMissed as error:
                self._records.expect(self._records.expires, f"a reader has fallen behind: {error}")
                await self._skip(clerk)
                break
            except BadRequest as error:
                self._records.expect(False, f"a call of a topic is refused: {error!r}")
            except KVError, CancelledError:
                await deferLater(self._clock, between(self._random, *WORK_SECONDS))
        await clerk.close()

    async def _publish(self, clerk: Clerk) -> None:
        self._count += 1
        values, kind = [f"{self._name}/{self._count}/{part}" for part in "ab"], one_of(self._random, range(3))
        if kind == 0:
            numbers = [await clerk.topic(self._topic).publish(values[0])]
        elif kind == 1:
            steps = [Publish(self._topic, value) for value in values]
            numbers = [*(await clerk.transact(then=[Increment(self._published_key), *steps])).results[1:]]
        else:
            numbers = []
            await clerk.transaction(lambda tx: self._publish_in(tx, values[0]))
        for number, value in zip(numbers, values, strict=False):
            self._records.see(number, value)
            self._records.acknowledged = max(self._records.acknowledged, number)

    async def _publish_in(self, tx: Tx, value: str) -> None:
        tx.put(self._published_key, str(int(await tx.get(self._published_key, "0")) + 1))
        tx.publish(self._topic, value)

    async def _follow(self, reader: Any) -> None:
        records = self._records
        for _ in range(3):
            acknowledged = records.acknowledged
            if (event := await self._for_a_while(reader.next(wait=one_of(self._random, (0, 0, 0.3))))) is None:
                records.expect(acknowledged <= self._followed, f"a reader does not find event {acknowledged}")
                return
            records.expect(event.number == self._followed + 1, f"event {event.number} follows {self._followed}")
            records.see(event.number, event.value)
            self._followed, self._position = event.number, event.position

    async def _consume(self, clerk: Clerk, consumer: Any) -> None:
        events: list[ConsumedEvent[str]] = []
        finished = {*self._records.finished}
        try:
            for _ in range(one_of(self._random, (1, 1, 3))):
                if event := await self._for_a_while(consumer.next(wait=one_of(self._random, (0, 0.3)))):
                    self._records.see(event.number, event.value)
                    is_new = (self._consumer, event.number) not in finished
                    self._records.expect(is_new, f"event {event.number} was finished before")
                    # After losing its claim, a consumer starts again at its first unfinished event.
                    events = [*[each for each in events if each.holder == event.holder], event]
            if events:
                await deferLater(self._clock, between(self._random, *WORK_SECONDS))
            if events and chance(self._random, 0.8):
                await self._finish(clerk, events)
        finally:
            if events:
                await events[-1].give_back(delay=one_of(self._random, (0.0, 0.3)))

    async def _finish(self, clerk: Clerk, events: list[ConsumedEvent[str]]) -> None:
        key = f"{self._published_key}/{self._consumer}"

        async def finish(tx: Tx) -> int:
            previous = int(await tx.get(key, "0"))
            tx.put(key, str(events[-1].number))
            for event in events:
                tx.finish(event)
            return previous

        records, first = self._records, events[0].number
        previous = await self._for_a_while(clerk.transaction(finish))
        is_next = previous == first - 1 or (records.expires and not previous)
        records.expect(is_next, f"event {first} was finished after event {previous}")
        records.finished.update((self._consumer, event.number) for event in events)
        try:
            await clerk.transaction(finish)
        except LeaseLost:
            return
        records.expect(False, f"event {first} was finished twice")

    async def _skip(self, clerk: Clerk) -> None:
        """Continue at the newest event."""
        topic = clerk.topic(self._topic)
        try:
            position = await topic.position()
            self._followed, self._position = int(position.partition("-")[0]), position
            self._consumer = f"after-{self._followed}"  # ``seek`` could arrive late, and move a consumer backwards
        except KVError:
            return

    async def _for_a_while(self, call: Any) -> Any:
        return await for_a_while(call, self._clock, between(self._random, *WAIT_SECONDS))
