"""Topics: numbering, retention, readers and consumers, on a simulated cluster."""

import gc
from datetime import timedelta
from itertools import count

import pytest
from twisted.internet.defer import CancelledError, gatherResults

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import (
    BadRequest,
    Closed,
    EventsMissed,
    Is,
    KeyTooLong,
    LeaseLost,
    NotAuthorized,
    Publish,
    Put,
    QuotaExceeded,
    TopicInfo,
    Unavailable,
    WrongType,
)
from twisted_kv.client.coordination.topic_reader import StoredEvents
from twisted_kv.client.coordination.topics import topic_names
from twisted_kv.operations.admin.app_permissions import app_prefixes
from twisted_kv.state_machine.keys.transaction_checks import check_part, check_steps
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction

pytestmark = pytest.mark.slow
WEEK = 7 * 24 * 3600
NAMES = map("topic-{}".format, count())


@pytest.fixture(scope="module")
def cluster():
    with InspectedCluster(seed=5, groups=2, members=1, controllers=1, shards=8) as cluster:
        yield cluster


@pytest.fixture
def clerk(cluster):
    clerk = cluster.clerk()
    yield clerk
    cluster.run(clerk.close())


@pytest.fixture
def topic(clerk):
    return clerk.topic(next(NAMES))


@pytest.fixture
def run(cluster):
    return cluster.run


def publish(run, topic, *values):
    return [run(topic.publish(value)) for value in values]


def rest(run, reader):
    return [event.value for event in iter(lambda: run(reader.next(wait=0)), None)]


def consume(run, consumer):
    values = []
    while event := run(consumer.next(wait=0)):
        values.append(event.value)
        run(event.finish())
    return values


def test_events_are_numbered_from_one_and_keep_their_type(run, clerk, topic):
    assert run(topic.info()) == TopicInfo(1, 0, WEEK, {})
    assert publish(run, topic, "a", b"\xff", "") == [1, 2, 3]
    assert run(clerk.transact((), [Publish(topic.name, "d"), Put("k", ""), Publish(topic.name, "é")])).results == (
        4,
        None,
        5,
    )
    assert not run(clerk.transact([Is("k", exists=False)], [Publish(topic.name, "never")]))
    assert rest(run, topic.follow()) == ["a", b"\xff", "", "d", "é"]
    assert topic.name in run(topic_names(clerk))


def test_topics_are_listed_by_name(run, clerk):
    for name in ("listed", "listed/more"):
        run(clerk.topic(name).publish("a"))
    assert [name for name in run(topic_names(clerk)) if name.startswith("listed")] == ["listed", "listed/more"]


def test_publishers_in_cross_group_transactions_do_not_conflict(cluster, run, topic):
    calls = []

    async def transfer(clerk, own):
        async def change(tx):
            calls.append(own)
            tx.put(own, await tx.get(own) + "x")
            tx.publish(topic.name, own)

        for _ in range(5):
            await clerk.transaction(change)

    run(gatherResults([cluster.start(transfer(cluster.clerk(), f"account-{number}")) for number in range(8)]))
    assert len(calls) == 40 and sorted(rest(run, topic.follow())) == sorted(calls)


def test_a_transaction_that_raises_publishes_nothing(run, clerk, topic):
    async def change(tx):
        tx.publish(topic.name, "a")
        raise ValueError

    with pytest.raises(ValueError):
        run(clerk.transaction(change))
    assert run(topic.info()).last == 0


def test_a_reader_continues_after_a_position_or_a_number(run, topic):
    empty = run(topic.position())
    publish(run, topic, "a", "b")
    first, present = run(topic.follow().next()), run(topic.position())
    publish(run, topic, "c")
    found = [
        rest(run, topic.follow(after)) for after in (empty, first.position, f" {first.position}\n", 1, "2", present)
    ]
    assert found == [["a", "b", "c"], ["b", "c"], ["b", "c"], ["b", "c"], ["c"], ["c"]]
    assert len(first.position) < 20


@pytest.mark.parametrize(
    "after", ["x", "-1", -1, "1-", "1.0", "١", "9" * 20, 10**5000, True, 1.0, b"1"], ids=lambda _: ""
)
def test_an_invalid_position_is_refused(topic, after):
    with pytest.raises(BadRequest):
        topic.follow(after)


@pytest.mark.parametrize(
    ("make", "error"),
    [
        (lambda clerk: clerk.topic("a{b"), BadRequest),
        (lambda clerk: clerk.topic(7), WrongType),
        (lambda clerk: clerk.topic("x" * 4070), KeyTooLong),
        (lambda clerk: clerk.topic("a", keep=0), BadRequest),
        (lambda clerk: clerk.topic("a", keep="1d"), WrongType),
        (lambda clerk: clerk.topic("a").consumer(""), BadRequest),
        (lambda clerk: clerk.topic("a").consumer(None), WrongType),
        (lambda clerk: clerk.topic("a").publish(7), WrongType),
        (lambda clerk: clerk.transact((), [Put("a", ""), Publish(["a"], "")]), WrongType),
    ],
)
def test_an_invalid_argument_is_refused(run, clerk, make, error):
    with pytest.raises(error):
        run(make(clerk))


def test_a_waiting_reader_gets_new_events_from_its_watch(cluster, run, clerk, topic, monkeypatch):
    reader = topic.follow()
    assert run(reader.next(wait=1)) is None
    monkeypatch.delattr(StoredEvents, "page")
    for number in range(1, 6):
        waiting, began = reader.next(), cluster.now
        run(topic.publish("a"))
        assert run(waiting).number == number and cluster.now - began < 0.2


def test_a_canceled_wait_loses_no_event_and_closing_ends_the_iteration(cluster, run, topic):
    reader = topic.follow()
    waiting = reader.next()
    cluster.pass_time(1)
    with pytest.raises(BadRequest, match="already"):
        run(reader.next())
    waiting.cancel()
    with pytest.raises(CancelledError):
        run(waiting)
    publish(run, topic, "a")

    async def read():
        return [event.value async for event in reader]

    reading = cluster.start(read())
    cluster.pass_time(1)
    reader.close()
    assert run(reading) == ["a"]
    with pytest.raises(Closed):
        run(reader.next())


def test_large_and_many_events_are_read_in_pages(run, clerk, topic):
    values = ["x"] * 2500 + ["y" * 2_000_000] * 10 + ["z"] * 50
    run(clerk.transact((), [Publish(topic.name, value) for value in values[:2500]]))
    publish(run, topic, *values[2500:])
    assert rest(run, topic.follow()) == values


def test_falling_behind_the_retention_is_an_error(cluster, run, clerk):
    topic = clerk.topic(next(NAMES), keep=timedelta(seconds=5))
    consumer, start = topic.consumer("slow"), run(topic.position())
    assert run(consumer.next(wait=0)) is None
    publish(run, topic, "a", "b")
    cluster.pass_time(7)
    for _ in range(2):  # with and without later events
        for reader in (topic.follow(start), topic.follow(1), consumer, topic.consumer("slow")):
            with pytest.raises(EventsMissed, match="has expired"):
                run(reader.next())
        publish(run, topic, "c")
    assert run(topic.info()) == TopicInfo(3, 4, 5, {"slow": 0})
    assert rest(run, topic.follow()) == rest(run, topic.follow(2)) == consume(run, topic.consumer("new")) == ["c", "c"]
    assert [run(topic.consumer("slow").skip_missed()) for _ in range(2)] == [2, 0]
    assert consume(run, consumer) == ["c", "c"]


def test_the_retention_applies_to_transactions_and_to_other_clients(cluster, run, clerk):
    name, other = next(NAMES), cluster.clerk()
    clerk.topic(name, keep=60)

    async def change(tx):
        tx.publish(name, "a")

    run(clerk.transaction(change))
    run(other.topic(name).publish("b"))
    ttls = [run(clerk.entry(key)).ttl for key in run(listed(clerk.keys(f"topic/{{{name}}}/events/0")))]
    assert len(ttls) == 2 and all(55 < ttl <= 60 for ttl in ttls)


async def listed(keys):
    return [key async for key in keys]


def test_events_that_outlive_later_ones_no_longer_count_as_kept(cluster, run, clerk, topic):
    publish(run, topic, *"abcde")
    publish(run, clerk.topic(topic.name, keep=5), "f")
    cluster.pass_time(7)
    publish(run, topic, "g", "h")
    assert run(topic.info()).first == 7 and rest(run, topic.follow()) == ["g", "h"]
    reader = topic.follow(3)
    assert [run(reader.next()).value for _ in range(2)] == ["d", "e"]
    with pytest.raises(EventsMissed, match="event 6 "):
        run(reader.next())


@pytest.mark.parametrize("later", [1, 3])
def test_a_position_in_a_deleted_topic_is_an_error(cluster, run, topic, later):
    publish(run, topic, "a", "b")
    position, tailing = run(topic.position()), topic.follow(2)
    waiting = tailing.next()
    cluster.pass_time(1)
    run(topic.delete())
    assert publish(run, topic, *"x" * later)[0] == 1
    with pytest.raises(EventsMissed, match="deleted or restored"):
        run(topic.follow(position).next())
    with pytest.raises(EventsMissed, match="deleted or restored"):
        run(waiting)


def test_a_consumer_does_not_deliver_buffered_events_of_a_deleted_topic(run, topic):
    consumer = topic.consumer("c")
    publish(run, topic, "a", "b")
    run(run(consumer.next()).finish())
    run(topic.delete())
    publish(run, topic, "x", "y")
    run(run(topic.consumer("c").next()).finish())
    assert consume(run, consumer) == ["y"]


def test_consumers_store_separate_positions(cluster, run, topic):
    publish(run, topic, "a", "b")
    assert consume(run, topic.consumer("one")) == ["a", "b"]
    publish(run, topic, "c")
    other = cluster.clerk().topic(topic.name)
    assert consume(run, other.consumer("one")) == ["c"] and consume(run, other.consumer("two")) == ["a", "b", "c"]
    assert run(topic.info()).consumers == {"one": 3, "two": 3}
    assert [run(topic.consumer("two").delete()) for _ in range(2)] == [True, False]


def test_a_waiting_consumer_notices_a_seek(cluster, run, topic):
    publish(run, topic, "a", "b")
    consumer = topic.consumer("c")
    consume(run, consumer)
    waiting = consumer.next()
    cluster.pass_time(1)
    run(topic.consumer("c").seek(1))
    assert run(waiting, timeout=10).value == "b"
    with pytest.raises(EventsMissed, match="has no event 3"):
        run(consumer.seek(3))


def test_an_error_in_the_block_retries_the_event_after_a_growing_delay(cluster, run, topic):
    publish(run, topic, "a", "b")
    seen = []

    async def work():
        async for event in topic.consumer("c"):
            seen.append((event.value, event.attempt, cluster.now))
            try:
                async with event:
                    if event.value == "a" and event.attempt < 3:
                        raise ValueError
            except ValueError:
                continue
            if event.value == "b":
                return

    run(work())
    assert [each[:2] for each in seen] == [("a", 1), ("a", 2), ("a", 3), ("b", 1)]
    assert seen[1][2] - seen[0][2] >= 1 and seen[2][2] - seen[1][2] >= 2


def test_processes_with_one_name_take_turns_in_order(cluster, run, topic):
    publish(run, topic, *map(str, range(20)))
    log = []

    async def work():
        consumer = cluster.clerk().topic(topic.name).consumer("c")
        while event := await consumer.next(wait=2):
            async with event:
                log.append(event.number)
                await cluster.sleep(0.1)
                log.append(event.number)

    run(gatherResults([cluster.start(work()) for _ in range(3)]))
    assert log == [number for number in range(1, 21) for _ in range(2)]


def test_the_event_of_a_lost_process_goes_to_another_and_is_finished_once(cluster, run, clerk, topic):
    publish(run, topic, "a")
    other = cluster.clerk()
    lost = run(other.topic(topic.name).consumer("c", ttl=2).next())
    consumer = topic.consumer("c")
    assert run(consumer.next(wait=5)) is None, "the claim is renewed"
    for lease in [*other.router.leases]:
        lease.close()
    event = run(consumer.next(wait=5))
    assert (event.value, event.attempt) == ("a", 2)

    def count_with(finished):
        async def change(tx):
            tx.increment("finished")
            tx.finish(finished)

        return change

    with pytest.raises(LeaseLost):
        run(other.transaction(count_with(lost)))
    run(clerk.transaction(count_with(event)))
    with pytest.raises(LeaseLost):
        run(clerk.transaction(count_with(event)))
    run(event.finish())
    assert run(clerk.get("finished")) == "1"


@pytest.mark.parametrize("end", ["close", "drop", "give_back"])
def test_an_unfinished_event_is_delivered_again(run, topic, end):
    publish(run, topic, "a")
    consumer = topic.consumer("c")
    event = run(consumer.next())
    if end == "give_back":
        run(event.give_back())
    elif end == "close":
        consumer.close()
    else:
        del consumer, event
        gc.collect()
    assert run(topic.consumer("c").next(wait=4 if end == "drop" else 0.5)).attempt == 2


def test_several_events_are_finished_together_or_one_by_one(run, clerk, topic):
    publish(run, topic, *"abcde")
    consumer = topic.consumer("c")
    events = [run(consumer.next()) for _ in range(4)]

    async def finish(tx):
        for event in reversed(events[1:3]):
            tx.finish(event)

    run(events[0].finish())
    run(clerk.transaction(finish))
    assert run(topic.consumer("c").next(wait=0)) is None, "the fourth event is still claimed"
    run(events[3].finish())
    assert consume(run, topic.consumer("c")) == ["e"]


def test_an_event_cannot_be_skipped_unnoticed(run, topic):
    publish(run, topic, "a", "b")
    consumer = topic.consumer("c")
    _, second = run(consumer.next()), run(consumer.next())
    with pytest.raises(BadRequest, match="event 1 is not finished"):
        run(second.finish())
    assert consume(run, consumer) == ["a", "b"]


def test_the_event_of_a_failed_transaction_comes_again(run, clerk, topic):
    publish(run, topic, "a", "b")
    consumer = topic.consumer("c")
    event = run(consumer.next())

    async def change(tx):
        tx.finish(event)
        raise ValueError

    with pytest.raises(ValueError):
        run(clerk.transaction(change))
    assert consume(run, consumer) == ["a", "b"]


def test_a_typed_topic_decodes_an_event_when_its_value_is_read(run, clerk, topic):
    numbers = clerk.typed(list[int])
    typed = numbers.topic(topic.name)
    run(typed.publish([1]))
    run(topic.publish("not JSON"))
    run(clerk.transaction(lambda tx: numbers.publish_in(tx, topic.name, [3])))
    with pytest.raises(WrongType):
        run(typed.publish(["a"]))
    reader = typed.follow()
    first, wrong, last = (run(reader.next()) for _ in range(3))
    assert (first.value, last.value) == ([1], [3])
    with pytest.raises(WrongType):
        wrong.value  # noqa: B018


def test_an_overwritten_head_is_reported(run, clerk, topic):
    run(clerk.put(f"topic/{{{topic.name}}}/events/", "junk"))
    for call in (topic.publish("a"), topic.follow().next()):
        with pytest.raises(WrongType, match="head of a topic"):
            run(call)


def test_permissions_cover_publishing_and_reading_separately(cluster, run):
    admin, own = cluster.controller_clerk(), app_prefixes("shop")
    run(admin.set_user("shop", reads=own, writes=[*own, "topic/{audit}"]))
    cluster.pass_time(5)
    clerk = cluster.clerk()
    clerk.router.caller, clerk.router.may_lack_permissions = "user:shop", True
    run(clerk.topic("shop/orders").publish("a"))
    assert consume(run, clerk.topic("shop/orders").consumer("c")) == ["a"]
    assert run(clerk.topic("audit").publish("a")) == 1
    for call in (clerk.topic("audit").follow().next(), clerk.topic("other").publish("a")):
        with pytest.raises(NotAuthorized):
            run(call)


@pytest.mark.parametrize("evict", [False, True])
def test_an_exhausted_quota_stops_publishers_but_not_consumers(cluster, run, clerk, topic, evict):
    run(
        cluster.controller_clerk().set_quota(
            topic.name, prefixes=[f"topic/{{{topic.name}}}"], memory=1 << 20, evict=evict
        )
    )
    published = 0
    with pytest.raises(QuotaExceeded):
        for published in range(40):  # noqa: B007
            run(topic.publish("x" * 500_000))
            cluster.pass_time(1)
    for key in map(str, range(8)):  # in some of them, the other group coordinates
        with pytest.raises(QuotaExceeded):
            run(cluster.clerk().transact((), [Put(key, ""), Publish(topic.name, "x")]))
    assert len(consume(run, topic.consumer("c"))) == published


def test_readers_wait_through_an_outage():
    with InspectedCluster(seed=2, groups=1, members=3, controllers=1, shards=2) as cluster:
        topic, (gid,) = cluster.clerk().topic("t"), cluster.groups
        waits = [topic.follow().next(), topic.consumer("c").next()]
        cluster.pass_time(1)
        cluster.kill(*cluster.groups[gid])
        with pytest.raises(Unavailable):
            cluster.run(topic.follow().next(wait=1))
        cluster.pass_time(60)
        cluster.restart(*cluster.groups[gid])
        cluster.run(topic.publish("a"))
        assert [event.value for event in cluster.run(gatherResults(waits))] == ["a", "a"]


def test_a_consumer_that_has_caught_up_outlasts_the_retention(cluster, run, clerk):
    topic = clerk.topic(next(NAMES), keep=2)
    publish(run, topic, "a")
    position = run(topic.position())
    consume(run, topic.consumer("c"))
    cluster.pass_time(5)
    assert run(topic.info()).first == 2
    publish(run, topic, "b")
    assert consume(run, topic.consumer("c")) == rest(run, topic.follow(position)) == ["b"]


@pytest.mark.parametrize("key", ["topic/{t}/events/", None])
def test_a_group_publishes_nothing_until_all_its_members_can(key):
    encoded = TRANSACTIONS.encode(Transaction((), (Step("e", "topic/{t}/events/", "a"),)))
    assert "upgrade all servers" in finish(check_steps(key, encoded, 100, 8, level=5)).text
    assert isinstance(finish(check_steps(key, encoded, 100, 8, level=6)), Transaction)


@pytest.mark.parametrize("key", ["secret", "topic/{t}/events/1", "topic/{t}/consumers/", "topic/{}/events/"])
def test_the_step_cannot_be_used_on_other_keys(key):
    assert "not the head" in check_part(Step("e", key, "a"), 100).text


def test_a_waiting_reader_gets_all_events_of_a_transaction_that_exceeds_a_page_of_its_watch(cluster, run, clerk, topic):
    reader = topic.follow()
    first = reader.next()
    run(clerk.topic(next(NAMES)).follow().next(wait=5))  # meanwhile, the reader starts to watch
    run(clerk.transact((), [Publish(topic.name, "x" * 300_000)] * 6))
    started = cluster.now
    assert [run(first).number, *[run(reader.next(wait=60)).number for _ in range(5)]] == [1, 2, 3, 4, 5, 6]
    assert cluster.now - started < 60


def test_a_deleted_topic_is_noticed_after_the_event_of_a_position_has_expired(cluster, run, clerk):
    topic = clerk.topic(next(NAMES), keep=5)
    publish(run, topic, "a")
    positions = [run(topic.follow().next()).position]
    cluster.pass_time(7)
    positions.append(run(topic.position()))
    idle = topic.follow(1)
    assert run(idle.next(wait=0)) is None
    run(topic.delete())
    publish(run, topic, "missed")
    cluster.pass_time(7)
    publish(run, topic, "x")
    for reader in (idle, *map(topic.follow, positions)):
        with pytest.raises(EventsMissed, match="deleted or restored"):
            run(reader.next())


def test_events_that_were_restored_before_their_head_cause_no_false_error(cluster, run, clerk, topic):
    run(clerk.put(f"topic/{{{topic.name}}}/events/{1:016}", "a", ttl=5))
    run(clerk.put(f"topic/{{{topic.name}}}/events/", "1 5000"))
    positions = run(topic.follow().next()).position, run(topic.position())
    assert [rest(run, topic.follow(each)) for each in positions] == [[], []]
    cluster.pass_time(7)
    publish(run, topic, "b")
    assert [rest(run, topic.follow(each)) for each in positions] == [["b"], ["b"]]
