"""Code shared by the commands on hashes, lists, sets, sorted sets and streams."""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Final

from twisted_kv.listeners.redis.arguments import INTEGER_MAX, at_least, integer, timeout_of
from twisted_kv.listeners.redis.cursors import scan_options
from twisted_kv.listeners.redis.execution.jobs import Blocked, first_of, spend, without_waiting
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import SYNTAX, RedisError, Reply
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.redis_values.stored_keys import Item, name_of
from twisted_kv.state_machine.redis_values.tree import EMPTY, Tree, TreeNode, each

MEMBERS_MAX: Final = 100_000
"""The maximum number of members that one command reads or writes."""
CURSOR_BYTES_MAX: Final = 4096

Entries = tuple[list[bytes], list[bytes]]
"""Keys, and their values."""


def check_count(count: int) -> None:
    """Charge ``count`` members to the running command's work. Raises a RedisError if there are too many."""
    if count > MEMBERS_MAX:
        raise RedisError(f"ERR a command can handle {MEMBERS_MAX} members, and this one has {count}; use several")
    spend(max(0, count))


class Container:
    """The collection stored at a key, which is empty if the key is absent. Raises a RedisError for another type.

    Args:
        is_new: whether to start empty and replace the key's value, regardless of its type.

    Attributes:
        key: the key in its stored form.
        item: the value of the key; None if it is absent.
        tree: the members. Changes reach the view only when ``save`` is called.
    """

    def __init__(self, view: View, key: str, kind: str, is_new: bool = False) -> None:
        self._view = view
        self.key = key
        self._kind = kind
        self.item = None if is_new else view.get(key, kind)
        self.tree = self.open_tree(0)

    def __len__(self) -> int:
        return len(self.tree)

    def open_tree(self, number: int) -> Tree:
        """Return the collection's tree with this index, which reads its pages through the view."""
        root = self.item.roots[number] if self.item is not None and number < len(self.item.roots) else EMPTY
        load = partial(self._view.page, "" if self.item is None else self.item.pages)
        return Tree(root, load, self._view.settings.tree)

    def roots(self) -> tuple[TreeNode, ...]:
        """Return the roots of the collection's trees."""
        return (self.tree.root,)

    def save(self, counters: bytes = b"") -> None:
        """Store the collection in the view, or delete its key if it has neither members nor counters."""
        old = self.item or Item(b"")
        if not self.tree and not counters:
            self._view.delete(self.key)
        else:
            self._view.store(self.key, Item(counters, old.deadline, self._kind, self.roots(), old.pages))

    def get_all(self, members: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each member; None for an absent one."""
        check_count(len(members))
        return each(self.tree.get, members)

    def update(self, changes: Mapping[bytes, bytes | None]) -> dict[bytes, bytes]:
        """Set members' values, or remove them with None, without saving. Return the previous values that existed."""
        values = zip(changes, self.get_all([*changes]), strict=True)
        old = {member: value for member, value in values if value is not None}
        self.tree = self.tree.update(changes, old)
        return old

    def remove(self, members: Sequence[bytes]) -> int:
        """Remove members and save the collection. Return the number removed."""
        count = len(self.update(dict.fromkeys(members)))
        if count:
            self.save()
        return count

    def entries(self, start: int = 0, stop: int | None = None) -> Entries:
        """Return the entries in a range of positions, or all entries by default."""
        return entries_of(self.tree, start, len(self) if stop is None else stop)

    def sample(self, count: int) -> Entries:
        """Return up to ``count`` distinct random entries. A negative count allows repetitions."""
        size = len(self)
        if count >= size or not size:
            return self.entries()
        check_count(abs(count))
        # Make the same choice when the command runs again. Otherwise it would need different pages each time.
        chooser = random.Random(self._view.seed)
        places = chooser.sample(range(size), count) if count >= 0 else chooser.choices(range(size), k=-count)
        found = each(lambda place: self.tree.slice(place, place + 1), places)
        self._view.seed = chooser.getrandbits(64)
        return [keys[0] for keys, _ in found], [values[0] for _, values in found]


def entries_of(tree: Tree, start: int, stop: int) -> Entries:
    """Return a tree's entries in a range of positions. Raises a RedisError if there are too many."""
    check_count(min(stop, len(tree)) - start)
    return tree.slice(start, stop)


def flat[T](*columns: Iterable[T]) -> list[T]:
    """Interleave the items of several sequences.

    >>> flat("ab", "12")
    ['a', '1', 'b', '2']
    """
    return [*chain.from_iterable(zip(*columns, strict=True))]


def count_to_sample(words: Sequence[bytes], option: bytes) -> int:
    """Parse the arguments ``count [option]`` of a command that returns random members, and return the count."""
    count = integer(words[0])
    if count < -INTEGER_MAX:
        raise RedisError(f"ERR value is out of range, value must between {-INTEGER_MAX} and {INTEGER_MAX}")
    if [*map(bytes.upper, words[1:])] not in ([], [option]):
        raise RedisError(SYNTAX)
    if words[1:] and abs(count) > INTEGER_MAX // 2:
        raise RedisError("ERR value is out of range")
    return count


def scan(
    kind: str,
    show: Callable[[bytes], bytes] | None,
    client: RedisClient,
    view: View,
    name: bytes,
    cursor: bytes,
    *words: bytes,
) -> Reply:
    """HSCAN, SSCAN and ZSCAN key cursor [MATCH pattern] [COUNT number]. ``show`` formats a value."""
    key = client.key(name)
    cursors = client.listener.cursors
    position, container = cursors.position(client.caller, key, cursor), Container(view, key, kind)
    if not container:
        return [cursors.advance(client.caller, key, cursor, None), []]
    options = scan_options(words)
    start = container.tree.rank(position or b"")
    members, values = container.entries(start, start + min(options.size + 1, MEMBERS_MAX))
    position = None
    if start + len(members) < len(container):
        # A truncated position repeats some members, which a scan may do, but the scan must still advance.
        last = members.pop()
        position = last[:CURSOR_BYTES_MAX] if last[:CURSOR_BYTES_MAX] > members[0] else last
    found = [pair for pair in zip(members, values, strict=False) if options.pattern.matches(pair[0])]
    words_found = [word for member, value in found for word in ((member, show(value)) if show else (member,))]
    return [cursors.advance(client.caller, key, cursor, position), words_found]


def counted_keys(client: RedisClient, words: Sequence[bytes], too_many: str = SYNTAX) -> tuple[list[str], list[bytes]]:
    """Parse the arguments ``count key… option…``. Return the keys in stored form, and the options."""
    count = at_least(1, words[0], "ERR numkeys should be greater than 0")
    if count >= len(words):
        raise RedisError(too_many)
    return [client.key(word) for word in words[1 : count + 1]], [*words[count + 1 :]]


def pop_from_first(
    kind: str,
    ends: tuple[bytes, bytes],
    pop: Callable[[View, str, bool, int], Reply],
    can_block: bool,
    client: RedisClient,
    view: View,
    *words: bytes,
) -> Reply:
    """LMPOP, ZMPOP, BLMPOP and BZMPOP [timeout] count key… end [COUNT number]

    Args:
        ends: the words for the first and for the last members.
        pop: called with the view, a key, whether to take the last members, and how many to take.
    """
    keys, options = counted_keys(client, words[can_block:])
    if not options or options[0].upper() not in ends:
        raise RedisError(SYNTAX)
    has_count = len(options) > 2 and options[1].upper() == b"COUNT"
    count = at_least(1, options[2], "ERR count should be greater than 0") if has_count else 1
    if len(options) != (3 if has_count else 1):
        raise RedisError(SYNTAX)

    def take(view: View, key: str) -> Reply:
        return [name_of(key), pop(view, key, options[0].upper() == ends[1], count)]

    reply = first_of(view, Blocked(keys, kind, take, timeout_of(words[0]) if can_block else 0))
    return reply if can_block else without_waiting(reply)
