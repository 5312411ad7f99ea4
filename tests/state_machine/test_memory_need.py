"""The estimate of the memory against what Python really allocates, and what a restart and deletions do to both."""

import gc
import tracemalloc
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import pytest

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.state_machine import large_dict
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, Operation, Write
from twisted_kv.state_machine.keys import expiry
from twisted_kv.state_machine.keys.leases import LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.rows import COPY_BITS, ChangedRows
from twisted_kv.state_machine.runs import Run, encode_batch
from twisted_kv.state_machine.shards.memory_need import memory_need
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, ByAge, Step, Transaction

COUNT = 1400
"""A dict has just grown with so many keys, so its entries are at their largest."""
EMOJI = "\N{THUMBS UP SIGN}"
DAY_MS = 86_400_000


class Client:
    """Writes to a shard. Operations are decoded as those of a log are, so they share no objects with the test."""

    def __init__(self) -> None:
        self.shard = Shard()
        self.shard.keys.revision = 3 << COPY_BITS
        self.sequence = 0
        self.open()

    def open(self) -> None:
        self.session = self.shard.sessions.open(b"%016d" % self.sequence)
        self.floor: int | None = None

    def execute(self, verb: str, key: str, value: Any) -> None:
        self.sequence += 1
        sent = Write((Operation(verb, key, value, self.session, self.sequence, self.floor or self.sequence),))
        (operation,) = GROUP_COMMANDS.decode(GROUP_COMMANDS.encode(sent)).operations  # type: ignore[union-attr]
        if verb != "p" or not self.shard.put_new(operation):
            assert type(finish(self.shard.execute(operation, 16 * MIB))) is Done

    def transact(self, steps: Iterable[Step]) -> None:
        steps = iter(steps)
        while some := tuple(islice(steps, 200)):
            self.execute("t", some[0].key, TRANSACTIONS.encode(Transaction((), some)))

    def put(self, value: str | bytes = "v" * 64, count: int = COUNT, prefix: str = "user/", **end: int) -> None:
        text, data = (value, None) if isinstance(value, str) else (None, value)
        self.transact(Step("p", f"{prefix}{number:010}", text, data, **end) for number in range(count))

    def checkpoint(self) -> list[Run]:
        finish(self.shard.advance_clock(1000))
        rows = ChangedRows({(0, 1, space): rows for space, rows in self.shard.take_changes().items()})
        return [run for batch in rows.batches() for run in encode_batch(batch, 1)]


@pytest.fixture
def allocated() -> Iterator[Callable[[], int]]:
    """Return a function for the bytes that were allocated since its first call, as the allocators round them."""
    first: list[int] = []

    def measure() -> int:
        gc.collect()  # which also empties the lists of free objects
        expiry._shared.cache_clear()
        while large_dict._discarded:
            large_dict.free_some()
        if not first:
            tracemalloc.start()
            first.append(0)
        sizes = [trace.size for trace in tracemalloc.take_snapshot().traces]
        return sum([-(-(size if size <= 512 else size + 8) // 16) * 16 for size in sizes])

    yield measure
    tracemalloc.stop()


def different_deadlines(client: Client) -> None:
    """The keys exist before, so the table of deadlines gets copies of their names."""
    client.put()
    client.transact(Step("p", f"user/{number:010}", "v" * 64, None, DAY_MS + number) for number in range(COUNT))


def leases(client: Client, count: int) -> None:
    for lease in range(1 << 62, (1 << 62) + count):
        client.execute("l", "k", LEASE_CHANGES.encode(LeaseChange("grant", lease, DAY_MS)))
        client.put(count=COUNT // count, prefix=f"{lease % 10_000}/", lease=lease)


def queue(client: Client) -> None:
    client.put(prefix="queue/{q}/ready/")
    client.transact([Step("g", "queue/{q}/ready/", end="queue/{q}/ready0", by_age=ByAge(1))])


def sessions(client: Client, count: int, verb: str = "p", value: str = "v" * 1000) -> None:
    """Clients that have gone, each with the results of its last writes."""
    for _ in range(count):
        client.open()
        client.floor = client.sequence + 1
        for _ in range(400 // count):
            if verb == "p":
                client.execute("p", "k", value)
            else:
                client.transact([Step("p", "k", value, tells_old=True)])


def moving(client: Client) -> None:
    client.put()
    client.shard.track_changes()
    client.put()


def replaced_keys(client: Client) -> None:
    """A dict in which keys come and go is larger."""
    client.put()
    for prefix, former in (("next/", "user/"), ("last/", "next/")):
        for number in range(0, COUNT, 100):
            client.transact(Step("d", f"{former}{each:010}") for each in range(number, number + 100))
            client.transact(Step("p", f"{prefix}{each:010}", "v" * 64) for each in range(number, number + 100))


DATA: dict[str, tuple[Callable[[Client], None], float]] = {
    "empty values": (lambda client: client.put(""), 1.7),
    "small values": (lambda client: client.put(), 1.5),
    "4 KiB": (lambda client: client.put("v" * 4 * KIB, 350), 1.04),
    "large values": (lambda client: client.put("v" * MIB, 4), 1.02),
    "bytes": (lambda client: client.put(bytes(300)), 1.3),
    "Latin-1": (lambda client: client.put("v" * 300 + "é"), 1.3),
    "Chinese": (lambda client: client.put("键" * 100), 1.3),
    "an emoji": (lambda client: client.put("v" * 300 + EMOJI), 1.3),
    "long keys": (lambda client: client.put(prefix="k" * 1000), 1.1),
    "keys with an emoji": (lambda client: client.put(prefix="k" * 100 + EMOJI), 1.2),
    "keys that come and go": (replaced_keys, 1.5),
    "one time to live": (lambda client: client.put(ttl_ms=DAY_MS), 1.7),
    "different deadlines": (different_deadlines, 1.3),
    "one lease": (lambda client: leases(client, 1), 1.7),
    "a lease for each key": (lambda client: leases(client, COUNT // 4), 1.6),
    "a queue": (queue, 1.6),
    "sessions": (lambda client: sessions(client, 400), 1.6),
    "results of puts": (lambda client: sessions(client, 4), 2.0),
    "results with values": (lambda client: sessions(client, 4, "t", "v" * 2000 + EMOJI), 1.1),
    "a moving shard": (moving, 1.5),
}
"""How to write the data, and how far the estimate may be above the real need."""


@pytest.mark.slow
@pytest.mark.parametrize("kind", DATA)
def test_the_estimate_is_at_least_the_real_need_and_not_far_above(kind: str, allocated: Callable[[], int]) -> None:
    (write, factor_max), client = DATA[kind], Client()
    allocated()
    write(client)
    client.checkpoint()
    unsorted = allocated()
    finish(client.shard.keys.order.sort())
    assert allocated() <= memory_need(client.shard) <= factor_max * unsorted


def test_values_of_4_kib_need_little_more_than_their_size() -> None:
    client = Client()
    client.put("v" * (4 * KIB - 4) + EMOJI, 100)
    assert memory_need(client.shard) < 1.12 * 100 * 4 * KIB


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["keys with an emoji", "different deadlines", "one lease", "a queue"])
def test_nothing_stays_of_deleted_keys(kind: str, allocated: Callable[[], int]) -> None:
    """Neither dicts of their former size, nor names in an order that nobody reads any more."""
    client = Client()
    allocated()
    DATA[kind][0](client)
    finish(client.shard.keys.order.sort())
    client.transact(Step("d", key) for key in [*client.shard.keys])
    client.checkpoint()
    assert allocated() < 12 * KIB and memory_need(client.shard) < 3 * KIB


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["an emoji", "keys with an emoji", "watched", "long keys that expire"])
def test_loaded_rows_need_what_they_needed_before(kind: str, allocated: Callable[[], int]) -> None:
    """In service, several tables have the same objects."""
    client, loaded = Client(), Shard()
    allocated()
    if kind == "watched":
        finish(client.shard.keep_history(True))
        client.put("v" * 2000, 200)
        client.put("w" * 2000, 200)
    elif kind == "long keys that expire":
        client.put(count=200, prefix="k" * 2000, ttl_ms=DAY_MS)
    else:
        DATA[kind][0](client)
    runs = client.checkpoint()
    served = allocated()
    for batch in [run.batch() for run in runs if run.space != "session"]:
        loaded.keys.load(batch.space, batch.values)
    del batch
    restarted = allocated() - served
    assert restarted < 1.15 * (served - sum([len(run.rows) for run in runs]))
    assert (loaded.bytes, loaded.keys.wide_bytes) == (client.shard.bytes, client.shard.keys.wide_bytes)
