"""The channel layer, with a real store."""

import asyncio
import threading
from collections import Counter
from concurrent.futures import Future

import pytest
from asgiref.sync import async_to_sync

from twisted_kv.django import get_clerk, mailboxes
from twisted_kv.operations.admin.app_permissions import app_prefixes

pytestmark = pytest.mark.process
SECONDS = 120


@pytest.fixture
def make_layer(app):
    from twisted_kv.django.channel_layer import ChannelLayer

    layers = []

    def make(**config):
        layers.append(ChannelLayer(**config))
        return layers[-1]

    yield make
    for layer in layers:
        asyncio.run(layer.close())


def run(work):
    return asyncio.run(asyncio.wait_for(work, SECONDS))


async def numbers(layer, channel, count):
    return [(await layer.receive(channel))["n"] for _ in range(count)]


def test_the_setting_selects_the_layer_and_its_keys_belong_to_the_app(app, change_settings):
    from channels.layers import get_channel_layer

    change_settings(CHANNEL_LAYERS={"default": {"BACKEND": "twisted_kv.django.channel_layer.ChannelLayer"}})
    layer, before = get_channel_layer(), {*get_clerk().keys()}
    message = {"type": "chat", "text": "é", "bytes": b"\xff", "nested": [{"a": None}, 1.5, True]}
    # Each call has an event loop of its own.
    for channel in (async_to_sync(layer.new_channel)(), "shared"):
        async_to_sync(layer.group_add)("room", channel)
        async_to_sync(layer.send)(channel, message)
        assert async_to_sync(layer.receive)(channel) == message
    assert [key for key in {*get_clerk().keys()} - before if not key.startswith(app_prefixes(app))] == []
    async_to_sync(layer.flush)()
    async_to_sync(layer.close)()
    assert {*get_clerk().keys()} <= before


def test_a_group_reaches_the_members_of_all_processes_in_order(make_layer):
    one, other = make_layer(), make_layer()

    async def work():
        members = [(layer, await layer.new_channel()) for layer in (one, one, other)] + [(other, "shared")]
        left = await one.new_channel()
        for channel in [left, *[channel for _, channel in members]]:
            await other.group_add("room", channel)
        await one.group_discard("room", left)
        await one.group_add("room2", left)
        for number in range(20):
            await one.group_send("room", {"n": number})
        await one.send(left, {"n": -1})
        assert await numbers(one, left, 1) == [-1]
        assert [await numbers(*member, 20) for member in members] == [[*range(20)]] * 4

    run(work())


def test_canceled_receives_lose_no_message_while_other_channels_come_and_go(make_layer):
    layer = make_layer()

    async def impatient(channel):
        found = []
        while len(found) < 60:
            try:
                async with asyncio.timeout(0.002):
                    found.append((await layer.receive(channel))["n"])
            except TimeoutError:
                continue
        return found

    async def work():
        channel = await layer.new_channel()
        await layer.group_add("room", channel)
        receiving = asyncio.create_task(impatient(channel))
        for number in range(60):
            await layer.group_add("room", visitor := await layer.new_channel())
            waiting = asyncio.create_task(layer.receive(visitor))
            await layer.group_send("room", {"n": number})
            waiting.cancel()
            await layer.group_discard("room", visitor)
        assert await receiving == [*range(60)]

    run(work())


def test_workers_share_a_channel_up_to_its_capacity(make_layer):
    from channels.exceptions import ChannelFull

    workers = [make_layer(capacity=2, channel_capacity={"big*": 10}) for _ in range(2)]

    async def work():
        await workers[0].group_add("room", "small")
        for number in range(3):
            await workers[0].group_send("room", {"n": number})
        with pytest.raises(ChannelFull):
            await workers[0].send("small", {"n": 3})
        assert await numbers(workers[1], "small", 2) == [0, 1]
        await workers[0].send("small", {"n": 4})
        assert await numbers(workers[0], "small", 1) == [4]
        for number in range(10):
            await workers[0].send("big", {"n": number})
        found = await asyncio.gather(*[numbers(worker, "big", 5) for worker in workers])
        assert Counter(found[0] + found[1]) == Counter(range(10))

    run(work())


def test_a_worker_continues_after_messages_have_expired(app, make_layer):
    layer, brief = make_layer(), make_layer(expiry=0.05)
    run(layer.send("shared", {"n": 0}))
    assert run(numbers(layer, "shared", 1)) == [0]
    with get_clerk().watch(f"topic/{{{app}/") as changes:
        run(brief.send("shared", {"n": 1}))
        next(change for change in changes if change.value is None)
    run(layer.send("shared", {"n": 2}))
    assert run(numbers(layer, "shared", 1)) == [2]


def test_receiving_continues_after_a_flush(make_layer):
    layer = make_layer()

    async def work():
        channel = await layer.new_channel()
        for number in range(3):
            await layer.send(channel, {"n": number})
        await numbers(layer, channel, 3)
        await make_layer().flush()
        await layer.send(channel, {"n": 3})
        assert await numbers(layer, channel, 1) == [3]

    run(work())


def test_invalid_calls_name_their_cause(make_layer):
    from channels.exceptions import MessageTooLarge

    layer = make_layer()
    for call, error in [
        (lambda: layer.send("a b", {}), TypeError),
        (lambda: layer.send("a", ["list"]), TypeError),
        (lambda: layer.send("a", {"object": object()}), TypeError),
        (lambda: layer.group_send("a}b", {}), TypeError),
        (lambda: layer.send("a!b", {"text": "x" * 3_000_000}), MessageTooLarge),
        (lambda: layer.receive("specific.other!a"), ValueError),
    ]:
        with pytest.raises(error):
            run(call())


def test_mailboxes_drop_unread_messages_and_wake_other_threads(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(mailboxes, "time", type("Time", (), {"monotonic": staticmethod(lambda: now[0])}))
    boxes = mailboxes.Mailboxes(60)
    waiting = threading.Thread(target=run, args=[boxes.wait("read")])
    waiting.start()
    boxes.add(["read", "unread"], b"old")
    waiting.join()
    now[0] = 30
    boxes.add(["read"], b"new")
    now[0] = 61
    boxes.expire()
    assert not boxes.has("unread") and [boxes.take("read") for _ in range(2)] == [b"new", None]


def test_a_worker_gets_the_message_that_its_canceled_receive_was_taking(make_layer, monkeypatch):
    from twisted_kv.asyncio import ConsumedEvent

    layer, finish = make_layer(), ConsumedEvent.finish
    finishing, canceled = Future(), Future()

    async def finish_late(event):
        finishing.set_result(None)
        await asyncio.wrap_future(canceled)
        await finish(event)

    async def work():
        await layer.send("shared", {"n": 0})
        first = asyncio.create_task(layer.receive("shared"))
        await asyncio.wrap_future(finishing)
        first.cancel()
        await asyncio.wait([first])
        second = asyncio.create_task(layer.receive("shared"))
        await layer.group_add("room", "other")  # meanwhile, the second call starts to wait
        canceled.set_result(None)
        assert await second == {"n": 0}

    monkeypatch.setattr(ConsumedEvent, "finish", finish_late)
    run(work())


def test_a_consumer_is_closed_when_it_is_replaced_and_with_the_layer(make_layer, monkeypatch):
    from twisted_kv.asyncio import Consumer, Unavailable

    layer, take, close, used, closed = make_layer(), Consumer.next, Consumer.close, [], []

    async def fail_once(consumer):
        used.append(consumer)
        if len(used) == 1:
            raise Unavailable("no leader")
        return await take(consumer)

    async def work():
        for number in range(2):
            await layer.send("shared", {"n": number})
        assert sorted(await asyncio.gather(*[numbers(layer, "shared", 1) for _ in range(2)])) == [[0], [1]]
        assert closed == used[:1] and len({*used}) == 2
        await layer.close()
        assert {*closed} == {*used}

    monkeypatch.setattr(Consumer, "next", fail_once)
    monkeypatch.setattr(Consumer, "close", lambda consumer: (closed.append(consumer), close(consumer)))
    run(work())
