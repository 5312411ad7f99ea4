"""Topics behave alike in the asyncio and blocking Clerks."""

import asyncio
import pickle
import threading
from dataclasses import dataclass

import pytest

from twisted_kv import BadRequest, EventsMissed, LeaseLost, blocking
from twisted_kv import asyncio as with_asyncio

pytestmark = pytest.mark.process
SECONDS = 120


@dataclass(frozen=True)
class Order:
    number: int


@pytest.fixture
def clerk(node):
    with blocking.Clerk(node, timeout=SECONDS) as clerk:
        clerk.delete_prefix("", everything=True)
        yield clerk


def test_a_blocking_program_publishes_and_consumes(clerk):
    orders = clerk.typed(Order)
    topic = orders.topic("orders", keep=3600)
    clerk.transaction(lambda tx: orders.publish_in(tx, "orders", Order(1)))
    assert pickle.loads(pickle.dumps(clerk.topic("orders"))).name == "orders"
    assert topic.publish(Order(2)) == 2 and topic.info().keep == 3600
    assert clerk.entry("topic/{orders}/events/0000000000000001").ttl <= 3600
    consumer = topic.consumer("mailer")
    with pytest.raises(KeyboardInterrupt), next(consumer):
        raise KeyboardInterrupt
    with consumer.next(wait=SECONDS) as event:
        assert (event.number, event.attempt, event.value) == (1, 2, Order(1))
    with next(consumer) as event:
        clerk.transaction(lambda tx: (tx.increment("done"), tx.finish(event)))
    with pytest.raises(LeaseLost):
        clerk.transaction(lambda tx: (tx.increment("done"), tx.finish(event)))
    assert consumer.next(wait=0) is None and clerk.get("done") == "1"
    consumer.seek(1)
    assert consumer.next().value == Order(2) and consumer.skip_missed() == 0 and consumer.delete()
    position = topic.position()
    topic.delete()
    with pytest.raises(EventsMissed):
        topic.follow(position).next()
    for invalid in (lambda: topic.follow("x"), lambda: topic.consumer(""), lambda: clerk.topic("{")):
        with pytest.raises(BadRequest):
            invalid()


def test_another_thread_ends_a_blocking_loop(clerk):
    topic, received = clerk.topic("t"), threading.Event()
    reader = topic.follow()
    thread = threading.Thread(target=lambda: [received.set() for _ in reader])
    thread.start()
    topic.publish("a")
    assert received.wait(SECONDS)
    reader.close()
    thread.join(SECONDS)
    assert not thread.is_alive()


def test_a_consumer_that_was_used_before_a_fork_works_in_the_child(clerk, run_in_fork):
    topic = clerk.topic("t")
    consumer = topic.consumer("c")
    for value in "ab":
        topic.publish(value)
    consumer.next().finish()

    def child():
        with consumer.next() as event:
            return event.value

    assert run_in_fork(child) == "b" and consumer.next(wait=0) is None


@pytest.mark.usefixtures("clerk")
def test_an_asyncio_program_loses_no_event_to_timeouts(node):
    async def impatient(reader, count):
        found = []
        while len(found) < count:
            try:
                async with asyncio.timeout(0.002 * (1 + len(tries) % 20)):
                    tries.append(None)
                    event = await reader.next()
            except TimeoutError:
                continue
            found.append(event.value.number)
            if isinstance(event, with_asyncio.ConsumedEvent):
                await event.finish()
        return found

    async def main():
        async with with_asyncio.Clerk(node, timeout=SECONDS) as clerk:
            topic = clerk.typed(Order).topic("orders")
            async with topic.follow() as reader, topic.consumer("c") as consumer:
                reading = asyncio.gather(impatient(reader, 30), impatient(consumer, 30))
                for number in range(30):
                    await topic.publish(Order(number))
                assert await reading == [[*range(30)]] * 2
            assert [event async for event in consumer] == [] and (await topic.info()).consumers == {"c": 30}

    tries = []
    asyncio.run(asyncio.wait_for(main(), SECONDS))
