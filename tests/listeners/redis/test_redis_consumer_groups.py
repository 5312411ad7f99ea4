"""Consumer groups of streams. compare_with_redis.py compares their replies with those of Redis."""

import pytest

from tests.listeners.redis.simulated_redis import SMALL_TREES, Connection, SimulatedRedis
from twisted_kv.listeners.redis.commands.streams import Stream
from twisted_kv.listeners.redis.execution import commits
from twisted_kv.state_machine.redis_values.paged_values import owner_of_page

pytestmark = pytest.mark.redis_settings(tree=SMALL_TREES)


def fill(client: Connection, count: int = 30) -> None:
    """Consumer a gets all entries of stream s but the last."""
    client.ask_all(*[f"XADD s {number} f v" for number in range(1, count + 1)], "XGROUP CREATE s g 0")
    assert len(client.ask(f"XREADGROUP GROUP g a COUNT {count - 1} STREAMS s >")[0][1]) == count - 1


def entry(number: int) -> list[object]:
    return [b"%d-0" % number, [b"f", b"v"]]


def test_an_entry_is_pending_until_it_is_acknowledged(server: SimulatedRedis) -> None:
    fill(client := server.connect())
    server.now += 500
    client.check(
        ("XREADGROUP GROUP g b STREAMS s >", [[b"s", [entry(30)]]]),
        ("XACK s g 1 1 2 99", 2),
        ("XPENDING s g", [28, b"3-0", b"30-0", [[b"a", b"27"], [b"b", b"1"]]]),
        ("XCLAIM s g b 501 3", []),
        ("XCLAIM s g b 500 3 30", [entry(3)]),
        ("XDEL s 4", 1),
        ("XREADGROUP GROUP g a COUNT 2 STREAMS s 0", [[b"s", [[b"4-0", "no array"], entry(5)]]]),
        ("XAUTOCLAIM s g b 500 0 COUNT 2", [b"7-0", [entry(6)], [b"4-0"]]),
        ("XPENDING s g - + 2 b", [[b"3-0", b"b", 0, 2], [b"6-0", b"b", 0, 2]]),
        ("XGROUP DELCONSUMER s g a", 24),
        ("XPENDING s g", [3, b"3-0", b"30-0", [[b"b", b"3"]]]),
    )
    assert client.ask("XINFO GROUPS s")[0][1::2] == [b"g", 1, 3, b"30-0", 30, 0]


@pytest.mark.redis_settings(searched_entries=5)
def test_idle_entries_are_found_among_others(client: Connection, server: SimulatedRedis) -> None:
    fill(client)
    client.ask("XCLAIM s g b 0 28 IDLE 9000")
    client.check(("XPENDING s g IDLE 1 - + 1", [[b"28-0", b"b", 9000, 2]]), ("XPENDING s g IDLE 1 - 27 1", []))


def test_each_entry_reaches_one_of_the_consumers_at_all_listeners(listeners: list[SimulatedRedis]) -> None:
    producer, consumers = listeners[0].connect(), [listener.connect() for listener in listeners * 2]
    producer.ask("XGROUP CREATE s g $ MKSTREAM")
    for consumer in consumers:
        consumer.send("XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >")
    assert consumers[0].received() == []
    producer.ask_all(*[f"XADD s {number} f v" for number in range(1, 6)])
    assert sorted([consumer.received()[0][0][1][0] for consumer in consumers]) == [*map(entry, range(1, 5))]


@pytest.mark.parametrize("place", [0, 1])
@pytest.mark.parametrize(
    ("command", "code"), [("DEL s", "-UNBLOCKED"), ("SET s 1", "-UNBLOCKED"), ("XGROUP DESTROY s g", "-NOGROUP")]
)
def test_a_consumer_does_not_wait_for_what_is_gone(
    listeners: list[SimulatedRedis], place: int, command: str, code: str
) -> None:
    consumer, other = listeners[0].connect(), listeners[place].connect()
    other.ask("XGROUP CREATE s g $ MKSTREAM")
    consumer.send("XREADGROUP GROUP g c BLOCK 0 STREAMS s >")
    assert consumer.received() == []
    other.ask(command)
    assert consumer.received()[0].startswith(code)


def test_groups_stay_with_their_stream(client: Connection) -> None:
    fill(client)
    before = client.ask("XINFO STREAM s FULL COUNT 0")
    client.check(("RENAME s renamed", "OK"))
    client.check((["RESTORE", "s", 0, client.ask("DUMP renamed")], "OK"), ("XINFO STREAM s FULL COUNT 0", before))


def test_a_destroyed_group_leaves_no_pages(server: SimulatedRedis, client: Connection) -> None:
    fill(client)
    client.check(("XTRIM s MAXLEN 0", 30), ("XGROUP DESTROY s g", 1), ("XINFO GROUPS s", []))
    assert not any(map(owner_of_page, server.stored_keys()))


@pytest.mark.parametrize("others", [[], ["MSET a 1 b 1 c 1 d 1"]])
@pytest.mark.pure
@pytest.mark.redis_settings(edited_bytes_max=0)
def test_a_listener_that_knows_no_groups_cannot_erase_them(
    client: Connection, monkeypatch: pytest.MonkeyPatch, others: list[str]
) -> None:
    fill(client)
    with monkeypatch.context() as as_087eefe5:
        as_087eefe5.setattr(Stream, "roots", lambda self: (self.tree.root,))
        as_087eefe5.setattr(commits, "_has_groups", lambda _: False)
        for command in ("XADD s * f v", "XDEL s 1", "XTRIM s MAXLEN 1"):
            assert "too old to keep" in str(client.ask_all("MULTI", command, *others, "EXEC")[-1])
    assert client.ask("XPENDING s g")[0] == 29


@pytest.mark.redis_settings(edited_bytes_max=0)
@pytest.mark.parametrize("commands", [["XGROUP DESTROY s g"], ["RENAME t s"], ["DEL s", "XADD s 1 f v"]])
def test_a_stream_loses_its_groups_on_purpose_also_without_an_edit(client: Connection, commands: list[str]) -> None:
    fill(client)
    client.ask_all("XADD t 1 f v", "MULTI", *commands, "EXEC")
    assert client.ask("XINFO GROUPS s") == []
