"""Checks that transactions over several keys are strictly serializable; public through ``twisted_kv.testing``.

The transactions append unique items to lists, and read whole lists. Every read then shows the order of the writes
before it, so the order that any serial execution must have can be derived, and searched for a cycle. This needs linear
time, where a search over all orders needs exponential time.

Transactions can also add unique keys to ranges, and scan or count these. Such a read is compared with each addition.

Source: Kingsbury and Alvaro, "Elle: Inferring Isolation Anomalies from Experimental Observations" (2020).
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from graphlib import CycleError, TopologicalSorter
from itertools import count, pairwise
from typing import Literal

from twisted_kv.errors import KVError


class NotSerializable(AssertionError):
    """No serial order of the transactions explains their results."""


class RecordedTransaction:
    """One transaction in a history, with its attempted writes and its reads.

    Attributes:
        client: the client name that was passed to ``TransactionHistory.transaction``.
        outcome: the transaction's outcome, which is "unknown" while it is still running.
    """

    def __init__(self, client: str, begun: int) -> None:
        self.client = client
        self.outcome: Literal["committed", "failed", "unknown"] = "unknown"
        self._begun = begun
        self._ended = 0
        self._appends: list[tuple[str, Hashable]] = []
        self._reads: dict[str, tuple[Hashable, ...]] = {}
        self._added: list[tuple[str, str]] = []
        self._ranges: dict[str, frozenset[str] | int] = {}
        self._sum: int | None = None

    def appends(self, key: str, item: Hashable) -> None:
        """Record an append before sending it. The item must be unique among all appends to the key."""
        self._appends.append((key, item))

    def read(self, key: str, items: Iterable[Hashable]) -> None:
        """In a list-append test, record a key's items (empty if missing), excluding this transaction's appends."""
        self._reads[key] = tuple(items)

    def adds(self, prefix: str, key: str) -> None:
        """Record a new key under a prefix before writing the key. Keys under the prefix must not be deleted."""
        self._added.append((prefix, key))

    def read_range(self, prefix: str, keys: Iterable[str] | int) -> None:
        """Record the keys under a prefix, or just their count, excluding this transaction's own additions."""
        self._ranges[prefix] = keys if isinstance(keys, int) else frozenset(keys)

    def _count_of(self, prefix: str) -> int:
        keys = self._ranges[prefix]
        return keys if isinstance(keys, int) else len(keys)

    def read_balances(self, balances: Iterable[int]) -> None:
        """In a bank-transfer test, record all account balances. ``check`` verifies that their sum never changes."""
        self._sum = sum(balances)

    def __str__(self) -> str:
        parts = [f"read {key!r} up to {items[-1:]!r}" for key, items in self._reads.items()]
        parts += [f"append {item!r} to {key!r}" for key, item in self._appends]
        parts += [f"read {self._count_of(prefix)} keys of {prefix!r}" for prefix in self._ranges]
        parts += [f"add {key!r}" for _, key in self._added]
        return f"{self.client} #{self._begun} ({self.outcome}: {', '.join(parts)})"


_Node = RecordedTransaction | int
"""A node in the dependency graph: a transaction, or a number for the moment at which one returned."""


class TransactionHistory:
    """A history of the transactions of any number of clients in one process. It works with any kind of Clerk.

    >>> history = TransactionHistory()
    >>> with history.transaction("writer") as recorded:
    ...     recorded.appends("a", 1)
    ...     recorded.appends("b", 1)
    >>> with history.transaction("reader") as recorded:
    ...     recorded.read("a", [1])
    ...     recorded.read("b", [])
    >>> history.anomalies()[0].partition(":")[0]
    'these transactions must each come before the next, in a cycle'
    """

    def __init__(self) -> None:
        self._events = count(1)
        self._transactions: list[RecordedTransaction] = []

    def __len__(self) -> int:
        return len(self._transactions)

    @contextmanager
    def transaction(self, client: str = "client") -> Iterator[RecordedTransaction]:
        """Record the transaction that runs in a ``with`` block.

        The transaction counts as committed if the block exits normally, and as failed if it raises a ``definite``
        KVError. After any other exception, the outcome is unknown. Exceptions are propagated.
        """
        recorded = RecordedTransaction(client, next(self._events))
        self._transactions.append(recorded)
        try:
            yield recorded
        except KVError as error:
            recorded.outcome = "failed" if error.definite else "unknown"
            raise
        recorded.outcome, recorded._ended = "committed", next(self._events)

    def check(self, total: int | None = None) -> None:
        """Check that the transactions are strictly serializable: they have a serial order that respects real time.

        Args:
            total: the expected sum of all balances. By default, any sum is accepted as long as it never changes.

        Raises:
            NotSerializable: no such order exists. The message lists the transactions that contradict each other.
        """
        if found := self.anomalies(total):
            raise NotSerializable("\n".join(found[:10]))

    def anomalies(self, total: int | None = None) -> list[str]:
        """Return the anomalies that ``check`` would report, as a list of strings."""
        committed = [each for each in self._transactions if each.outcome == "committed"]
        writers = {append: each for each in self._transactions for append in each._appends}
        if len(writers) < sum(len(each._appends) for each in self._transactions):
            raise ValueError("two appends to one key have equal items, so the checker cannot tell them apart")
        orders: dict[str, tuple[Hashable, ...]] = {}
        for each in committed:
            orders |= {key: items for key, items in each._reads.items() if len(items) >= len(orders.get(key, ()))}
        found = [*_wrong_sums(committed, total), *_impossible_reads(committed, orders, writers)]
        adders = {added: each for each in self._transactions for added in each._added}
        found += _impossible_ranges(committed, adders)
        return found or _cycle(_dependencies(committed, orders, writers, adders))


def repeated_or_failed_writes(history: TransactionHistory) -> Iterator[str]:
    """Yield the anomalies that remain forbidden after writes were lost: repeated items, and items of failed writes."""
    transactions = history._transactions
    committed = [each for each in transactions if each.outcome == "committed"]
    writers = {append: each for each in transactions for append in each._appends}
    for each in committed:
        yield from _impossible_reads([], each._reads, writers)
    failed = {added for each in transactions if each.outcome == "failed" for added in each._added}
    yield from (
        f"{prefix!r} has the key {key!r} of a failed transaction"
        for prefix, key in _scanned(committed)
        if (prefix, key) in failed
    )


_Writers = Mapping[tuple[str, Hashable], RecordedTransaction]
_Adders = Mapping[tuple[str, str], RecordedTransaction]
_Orders = Mapping[str, tuple[Hashable, ...]]
"""Maps each key to the longest list that was read from it, which gives the order of its appends."""


def _wrong_sums(committed: list[RecordedTransaction], total: int | None) -> Iterator[str]:
    for each in committed:
        total = each._sum if total is None else total
        if each._sum not in (None, total):
            yield f"{each.client} #{each._begun} read balances with the sum {each._sum}, not {total}"


def _impossible_reads(committed: list[RecordedTransaction], orders: _Orders, writers: _Writers) -> Iterator[str]:
    for key, order in orders.items():
        seen: set[Hashable] = set()
        for item in order:
            writer = writers.get((key, item))
            if writer is None:
                yield f"{key!r} contains {item!r}, which nobody has appended"
            elif writer.outcome == "failed":
                yield f"{key!r} contains {item!r} of {writer}"
            elif item in seen:
                yield f"{key!r} contains {item!r} twice"
            seen.add(item)
    for each in committed:
        for key, items in each._reads.items():
            if items != orders[key][: len(items)]:
                yield f"{each} read a list of {key!r} that is not the beginning of {orders[key]!r}"


def _scanned(committed: list[RecordedTransaction]) -> dict[tuple[str, str], None]:
    """Return each prefix and key that some scan has returned."""
    scans = [(prefix, keys) for each in committed for prefix, keys in each._ranges.items() if not isinstance(keys, int)]
    return dict.fromkeys([(prefix, key) for prefix, keys in scans for key in sorted(keys)])


def _impossible_ranges(committed: list[RecordedTransaction], adders: _Adders) -> Iterator[str]:
    for prefix, key in _scanned(committed):
        adder = adders.get((prefix, key))
        if adder is None or adder.outcome == "failed":
            yield f"{prefix!r} has the key {key!r}" + (", which nobody has added" if adder is None else f" of {adder}")
    for reader in committed:
        for prefix in reader._ranges:
            others = [each for (of, _), each in adders.items() if of == prefix and each is not reader]
            least = sum(each.outcome == "committed" and each._ended < reader._begun for each in others)
            most = sum(each.outcome != "failed" and each._begun < reader._ended for each in others)
            if not least <= reader._count_of(prefix) <= most:
                yield f"{reader} should have found {least} to {most} keys of {prefix!r}"


def _add_ranges(
    before: defaultdict[_Node, dict[_Node, str]], committed: list[RecordedTransaction], adders: _Adders
) -> None:
    """Add the dependencies between range reads and additions. A count gives an order only if the adder also counted."""
    for reader in committed:
        for (prefix, key), adder in adders.items():
            keys = reader._ranges.get(prefix)
            if keys is None or adder is reader:
                continue
            if not isinstance(keys, int):
                has_seen = key in keys
            elif adder.outcome == "committed" and prefix in adder._ranges:
                has_seen = adder._count_of(prefix) < keys
            else:
                continue
            if has_seen:
                before[reader][adder] = f"added a key of {prefix!r} that was read by"
            else:
                before[adder][reader] = f"read {prefix!r} without the key of"


def _dependencies(
    committed: list[RecordedTransaction], orders: _Orders, writers: _Writers, adders: _Adders
) -> dict[_Node, dict[_Node, str]]:
    """Return the nodes that must precede each node, with the reasons."""
    before: defaultdict[_Node, dict[_Node, str]] = defaultdict(dict)
    # A transaction with an unknown outcome has committed if any of its items was read.
    observed = {(key, item): writers[key, item] for key, order in orders.items() for item in order}
    effective = dict.fromkeys([*committed, *observed.values(), *[adders[each] for each in _scanned(committed)]])
    # Items that nobody has read follow all others of their key, in an unknown order.
    unread: defaultdict[str, list[RecordedTransaction]] = defaultdict(list)
    for each in effective:
        for key, item in each._appends:
            if (key, item) not in observed:
                unread[key].append(each)

    def following(key: str, place: int) -> list[RecordedTransaction]:
        return [writers[key, orders[key][place]]] if place < len(orders[key]) else unread[key]

    for key, order in orders.items():
        for place, item in enumerate(order):
            for later in following(key, place + 1):
                before[later][writers[key, item]] = f"appended to {key!r} before"
    for each in committed:
        for key, items in each._reads.items():
            if items:
                before[each][writers[key, items[-1]]] = f"appended to {key!r} what was read by"
            for later in following(key, len(items)):
                before[later][each] = f"read {key!r} without the item of"
    for each in effective:
        # A transaction may append several items to a key and read the key first, but it cannot have read its own item.
        if not any(items and writers[key, items[-1]] is each for key, items in each._reads.items()):
            before[each].pop(each, None)
    _add_ranges(before, committed, {added: each for added, each in adders.items() if each in effective})
    _add_real_time(before, committed, effective)
    return before


def _add_real_time(
    before: defaultdict[_Node, dict[_Node, str]],
    committed: list[RecordedTransaction],
    effective: Iterable[RecordedTransaction],
) -> None:
    """Add edges that order each transaction after all that returned before it began.

    Intermediate nodes for the return times avoid an edge for every pair of transactions.
    """
    events = [(each._ended, each) for each in committed] + [(each._begun, each) for each in effective]
    last = 0
    for moment, each in sorted(events, key=lambda event: event[0]):
        if moment == each._begun:
            before[each][last] = ""
        else:
            before[moment], last = {each: "returned before the start of", last: ""}, moment


def _cycle(before: dict[_Node, dict[_Node, str]]) -> list[str]:
    try:
        TopologicalSorter(before).prepare()
    except CycleError as error:
        steps = [
            f"\n  {one} {before[other][one]}" for one, other in pairwise(error.args[1]) if not isinstance(one, int)
        ]
        return [f"these transactions must each come before the next, in a cycle:{''.join(steps)} the first"]
    return []
