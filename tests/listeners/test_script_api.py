import inspect
from collections.abc import AsyncIterator
from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, gatherResults, succeed
from twisted.python.failure import Failure
from twisted.spread.banana import decode
from twisted.spread.jelly import unjelly

from twisted_kv.client.calls.transactions import Enqueue, Get, Increment, Transacted
from twisted_kv.client.coordination.watched_changes import Change
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest, OutcomeUnknown, Unavailable, ValueTooLarge
from twisted_kv.listeners import script_api
from twisted_kv.listeners.script_api import (
    PAGE_ITEMS,
    STRING_BYTES_MAX,
    AnswerLimits,
    ScriptFunction,
    controller_functions,
    group_functions,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, plain_configuration
from twisted_kv.state_machine.operations import OPERATION_NAMES
from twisted_kv.testing import SimulatedCluster
from twisted_kv.transport import banana
from twisted_kv.transport.broker import LIMITS
from twisted_kv.transport.jelly import to_jelly

CONFIGURATION = Configuration(num=3, shards=(100, 100, 0), members=(GroupEntry(100, 1, ("tcp:a:1", "tcp:b:1")),))
PLAIN = {"num": 3, "shards": [100, 100, 0], "groups": {100: ["tcp:a:1", "tcp:b:1"]}}


class Clerk:
    """Returns the same answer to every call, and records the calls."""

    def __init__(self, answer: Any) -> None:
        self.answer = answer
        self.calls: list[tuple[Any, ...]] = []

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any, **kwargs: Any) -> Deferred[Any]:
            args += tuple([kwargs.pop(name) for name in ("key", "value") if name in kwargs])
            self.calls.append((name, *args, *[given for given in kwargs.items() if given[1] is not None]))
            return fail(self.answer) if isinstance(self.answer, Exception) else succeed(self.answer)

        return call


def result(name: ScriptFunction, *args: Any, **kwargs: Any) -> Any:
    ended: list[Any] = []
    name(*args, **kwargs).addBoth(ended.append)
    if isinstance(ended[0], Failure):
        ended[0].raiseException()
    return ended[0]


def test_functions_of_a_group_server() -> None:
    clerk = Clerk("old")
    names = group_functions(clerk)
    assert names.keys() == {*OPERATION_NAMES.values(), "get", "entry", "transact", "items", "watch"}
    assert result(names["get"], "k") == "old"
    assert result(names["put"], "k", "v") == "old"
    assert result(names["append"], "k", b"v") == "old"
    assert result(names["delete"], "k") == "old"
    assert result(names["put_hash"], "k", "v") == "old"
    assert clerk.calls == [
        ("get", "k"),
        ("put", "k", "v"),
        ("append", "k", b"v"),
        ("delete", "k"),
        ("put_hash", "k", "v"),
    ]


def test_conditions_and_transactions_have_plain_values() -> None:
    clerk = Clerk(None)
    names = group_functions(clerk)
    for name, arguments in (("put", ("k", "v")), ("append", ("k", "v")), ("delete", ("k",))):
        assert result(names[name], *arguments, if_revision=7) is None
        assert clerk.calls[-1] == (name, *arguments, ("if_revision", 7))
    assert result(names["entry"], "k") is None
    clerk.answer = Entry("k", "v", 5, 4, 2)
    plain = {"key": "k", "value": "v", "revision": 5, "created": 4, "version": 2, "ttl": None}
    assert result(names["entry"], "k") == plain
    clerk.answer = Transacted(True, (Entry("k", "v", 5, 4, 2), 3), 9)
    done = result(names["transact"], {"then": [{"get": "k"}, {"increment": "n"}]})
    assert done == {"succeeded": True, "results": [plain, 3], "revision": 9}
    assert clerk.calls[-1] == ("transact", [], [Get("k"), Increment("n")], [])
    result(names["transact"], {"then": [{"enqueue": "mail", "value": "job"}]})
    assert clerk.calls[-1] == ("transact", [], [Enqueue("mail", "job")], [])


def test_functions_of_a_controller_server() -> None:
    """Configurations are returned as plain values."""
    clerk = Clerk(CONFIGURATION)
    names = controller_functions(clerk)
    assert names.keys() == {"join", "leave", "move", "readdress", "query"}
    assert result(names["join"], {100: ["tcp:a:1"]}) == PLAIN
    assert result(names["leave"], [100]) == PLAIN
    assert result(names["move"], 3, 100) == PLAIN
    assert result(names["readdress"], 100, ["tcp:a:1"]) == PLAIN
    assert result(names["query"], 2) == PLAIN
    assert result(names["query"]) == PLAIN
    assert clerk.calls[-2:] == [("query", 2), ("query", -1)]


def test_configurations_become_plain_values() -> None:
    """Banana transmits int, str, list and dict, but no subclasses."""
    plain = plain_configuration(CONFIGURATION)
    assert plain == PLAIN
    assert [type(value) for value in (plain["num"], plain["shards"], plain["groups"])] == [int, list, dict]


def test_signatures_of_the_functions() -> None:
    """The transport checks the arguments of a script against them. Scripts depend on their order."""
    names = group_functions(Clerk(None)) | controller_functions(Clerk(None))
    found = {name: ", ".join(inspect.signature(function).parameters) for name, function in names.items()}
    assert found == found | {
        "get": "key",
        "put": "key, value, if_revision, ttl",
        "append": "key, value, if_revision",
        "delete": "key, if_revision",
        "put_hash": "key, value",
        "increment": "key, by, ttl",
        "entry": "key",
        "transact": "transaction",
        "items": "prefix, start, limit",
        "watch": "prefix, after",
        "join": "groups",
        "leave": "gids",
        "move": "shard, gid",
        "readdress": "gid, endpoints",
        "query": "num",
    }


def test_errors_are_not_changed() -> None:
    with pytest.raises(Unavailable):
        result(group_functions(Clerk(Unavailable("no")))["get"], "k")


def test_a_put_hash_with_a_too_large_result_has_an_unknown_outcome() -> None:
    """A definite error would say that nothing was written."""
    largest = "é" * (STRING_BYTES_MAX // 2)
    assert result(group_functions(Clerk(largest))["put_hash"], "k", "v") == largest
    with pytest.raises(OutcomeUnknown):
        result(group_functions(Clerk("v" * (STRING_BYTES_MAX + 1)))["put_hash"], "k", "v")


def test_a_transaction_with_a_too_large_result_has_an_unknown_outcome_if_it_wrote() -> None:
    """The transport refuses the result with a definite error, which is right only if nothing was written."""
    entry = Entry("k", "v" * (STRING_BYTES_MAX + 1), 5, 4, 2)
    transact = group_functions(Clerk(Transacted(True, (entry, 3), 9)))["transact"]
    with pytest.raises(OutcomeUnknown, match="it took effect"):
        result(transact, {"then": [{"get": "k"}, {"increment": "n"}]})
    transact = group_functions(Clerk(Transacted(False, (entry,), 9)))["transact"]
    read = result(transact, {"then": [{"increment": "n"}], "otherwise": [{"get": "k"}]})
    assert read["results"][0]["value"] == entry.value


def test_a_watch_leaves_out_values_that_are_too_large() -> None:
    """Otherwise each call from this position would fail, and the script could never continue."""

    class Watch:
        started = succeed(None)
        position = "after"

        def page(self, seconds: float, changes_max: int) -> Deferred[list[Change]]:
            long = "v" * (STRING_BYTES_MAX + 1)
            return succeed([Change("k", long, 5, "v"), Change("k", b"v", 6, long), Change("k", None, 7, b"v")])

        def close(self) -> None: ...

    class WatchingClerk(Clerk):
        def watch(self, prefix: str, *, after: str | None) -> Any:
            return Watch()

    assert result(group_functions(WatchingClerk(None))["watch"], "k", "before") == {
        "changes": [
            {"key": "k", "revision": 5, "previous": "v", "resync": False},
            {"key": "k", "value": b"v", "revision": 6, "resync": False},
            {"key": "k", "value": None, "revision": 7, "previous": b"v", "resync": False},
        ],
        "position": "after",
    }


def test_a_page_of_items_is_short_only_if_it_is_the_last_one() -> None:
    with SimulatedCluster(members=1, controllers=1, shards=1) as cluster:
        clerk, count = cluster.clerk(), PAGE_ITEMS + 5
        cluster.run(clerk.put_many({f"k/{number}": "" for number in range(count)}))
        items = group_functions(clerk)["items"]
        lengths = [len(cluster.run(items("k/", None, *limit))) for limit in ([7], [], [count - 1], [10**6], [None])]
        assert lengths == [7, PAGE_ITEMS, count - 1, count, count]
        with pytest.raises(BadRequest, match="a limit must be a whole number"):
            cluster.run(items("k/", None, "7"))
        items = group_functions(clerk, AnswerLimits(step_keys=6, items_max=20))["items"]
        sent = banana.encode(to_jelly(cluster.run(items("k/", None, 20))), {})
        assert unjelly(decode(sent)) == sorted([f"k/{number}", ""] for number in range(count))[:20]
        for limit in (21, None):
            with pytest.raises(ValueTooLarge, match=r"more than 20 keys.*use limit=20"):
                cluster.run(items("k/", None, limit))


def test_a_page_of_items_beyond_one_answer_names_the_limit_to_use() -> None:
    """The connection would be closed. A shorter page would look like the last one."""
    value = b"v" * STRING_BYTES_MAX

    class ItemsClerk(Clerk):
        def items(self, prefix: str, *, start: str | None, limit: int) -> AsyncIterator[tuple[str, bytes]]:
            async def read() -> AsyncIterator[tuple[str, bytes]]:
                for number in range(limit):
                    yield f"{number:03}", value

            return read()

    items = group_functions(ItemsClerk(None))["items"]
    with pytest.raises(ValueTooLarge, match=r"use limit=\d+$") as refused:
        result(items)
    limit = int(refused.value.text.rpartition("=")[2])
    assert len(result(items, limit=limit)) == limit
    assert LIMITS.unread_bytes_together - 2 * len(value) - 2**20 < limit * len(value) < LIMITS.unread_bytes_together


def read_all(cluster: SimulatedCluster, keys: int, after: str, **limits: int) -> tuple[list[dict[str, Any]], str]:
    """Store keys, and return the changes and the position of one call of ``watch``."""

    async def work() -> dict[str, Any]:
        clerk = cluster.clerk()
        await gatherResults([clerk.put(f"k/{number:04}", "v" * 50) for number in range(keys)])
        found: dict[str, Any] = await group_functions(clerk, AnswerLimits(**limits))["watch"]("k/", after)
        return found

    found = cluster.run(work())
    return found["changes"], found["position"]


@pytest.mark.slow
def test_a_watch_returns_all_present_keys_before_a_position() -> None:
    """Without a position after them, the next call would return the first keys again, and so on without an end."""
    with SimulatedCluster(groups=1, controllers=1, shards=2) as cluster:
        changes, position = read_all(cluster, PAGE_ITEMS + 200, "")
        assert [change["key"] for change in changes] == ["", *[f"k/{number:04}" for number in range(PAGE_ITEMS + 200)]]
        assert position


@pytest.mark.parametrize(("pages_before", "position"), [(3, "after"), (1000, "")])
def test_a_watch_waits_for_a_position_after_keys_that_changed_meanwhile(pages_before: int, position: str) -> None:
    """Otherwise a script could get all keys again and again while others write."""

    class Watch:
        position = ""

        def __init__(self) -> None:
            self.pages = [[Change("", None, 0, None, True), Change("k", "v", 5, None, True)]]
            self.count = 0

        def wait_until_started(self, seconds: float) -> Deferred[None]:
            return succeed(None)

        def page(self, seconds: float, changes_max: int) -> Deferred[list[Change]]:
            self.count += 1
            if self.count == pages_before:
                self.position = "after"
            return succeed(self.pages.pop() if self.pages else [])

        def close(self) -> None: ...

    class WatchingClerk(Clerk):
        def watch(self, prefix: str, *, after: str | None) -> Any:
            return Watch()

    found = result(group_functions(WatchingClerk(None))["watch"], "k", "")
    assert ([change["key"] for change in found["changes"]], found["position"]) == (["", "k"], position)


@pytest.mark.slow
@pytest.mark.parametrize("has_position", [False, True])
def test_a_watch_answers_in_time_without_servers(has_position: bool) -> None:
    """Perspective Broker has no timeouts of its own."""
    with SimulatedCluster(groups=1, controllers=1, shards=2) as cluster:
        watch = group_functions(cluster.clerk())["watch"]
        position = cluster.run(watch("k/"))["position"]
        [servers] = cluster.groups.values()
        cluster.kill(*servers)
        begun = cluster.now
        if has_position:
            assert cluster.run(watch("k/", position)) == {"changes": [], "position": position}
        else:
            with pytest.raises(Unavailable, match="no server has answered within 25 s"):
                cluster.run(watch("k/"))
        assert cluster.now - begun < script_api.WATCH_SECONDS + 1


def test_a_watch_says_that_the_present_keys_are_too_many() -> None:
    with SimulatedCluster(groups=1, controllers=1, shards=2) as cluster:
        assert len(read_all(cluster, 19, "", step_keys=20)[0]) == 20
        with pytest.raises(ValueTooLarge, match="read the keys with items"):
            read_all(cluster, 20, "", step_keys=20)


def test_a_watch_returns_fewer_changes_if_they_are_large() -> None:

    async def work(cluster: SimulatedCluster) -> None:
        clerk = cluster.clerk()
        watch = group_functions(clerk, AnswerLimits(bytes_max=300))["watch"]
        position = (await watch("{k}"))["position"]
        for number in range(7):
            await clerk.put(f"{{k}}{number}", "v" * 100)
        pages = []
        while sum(pages) < 7:
            found = await watch("{k}", position)
            assert [change["key"] for change in found["changes"]] == [
                f"{{k}}{number}" for number in range(sum(pages), sum(pages) + len(found["changes"]))
            ]
            pages.append(len(found["changes"]))
            position = found["position"]
        assert pages == [2, 2, 2, 1]

    with SimulatedCluster(groups=1, controllers=1, shards=2) as cluster:
        cluster.run(work(cluster))
