"""A tree and its pages against a dict and a list."""

import math
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import msgspec
import pytest

from tests.listeners.redis.simulated_redis import SMALL_TREES
from twisted_kv.listeners.redis.commands.lists import ListValue
from twisted_kv.listeners.redis.execution.pages import PageChanges
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.settings import RedisSettings
from twisted_kv.state_machine.redis_values import tree as trees
from twisted_kv.state_machine.redis_values.stored_keys import Item, from_stored, to_stored
from twisted_kv.state_machine.redis_values.tree import EMPTY, Tree, TreeNode

pytestmark = pytest.mark.redis_settings(tree=SMALL_TREES)
KEY = "redis:k"


class Stored:
    """A tree whose nodes are stored after each change."""

    def __init__(self, **changes: int) -> None:
        self.limits = replace(SMALL_TREES, **changes)
        self.item = Item(b"", 0, "list", (EMPTY,))
        self.pages: dict[str, TreeNode] = {}
        self.loaded: set[bytes] = set()

    @property
    def tree(self) -> Tree:
        return Tree(self.item.roots[0], self._load, self.limits)

    def view(self) -> View:
        view = View(SimpleNamespace(cached_page=self.pages.get), 0, RedisSettings(tree=self.limits))
        view.found[KEY] = 1, self.item
        return view

    def save(self, tree: Tree, counters: bytes = b"") -> PageChanges:
        changes = PageChanges(self.view(), KEY, self.item, Item(counters, 0, "list", (tree.root,), self.item.pages))
        assert not changes.written.keys() & self.pages.keys(), "a page never changes"
        for key in changes.deleted:
            del self.pages[key]
        self.pages |= changes.written
        self.item = from_stored(KEY, to_stored(KEY, changes.item))
        self.loaded.clear()
        return changes

    def check_that_no_page_is_left_over(self) -> None:
        nodes = [*self.item.roots]
        for node in nodes:
            references = node.values if node.height else []
            patches = [patch for reference in references if (patch := reference[trees.NUMBER_BYTES :])]
            assert sum(map(len, patches)) <= self.limits.patch_bytes_max
            assert all(len(msgspec.msgpack.decode(patch)) <= self.limits.patch_changes_max for patch in patches)
            nodes += [self._load(reference[: trees.NUMBER_BYTES]) for reference in references]
        assert len(nodes) - 1 == len(self.pages)

    def _load(self, number: bytes) -> TreeNode:
        self.loaded.add(number)
        return self.pages[self.item.pages + number.hex()]


@pytest.mark.slow
@pytest.mark.parametrize("patch_bytes", [8, 100, 8000])
def test_keys(new_seed: int, patch_bytes: int) -> None:
    random, stored, twin = Random(new_seed), Stored(patch_bytes_max=patch_bytes, node_bytes_max=40), {}
    keys = [bytes(random.choices(b"ab\0", k=random.choice([0, 2, 4, 6, 50]))) for _ in range(200)]
    for number in range(150):
        removed = random.choice([0.0, 0.5, 1.0])
        chosen = random.sample(keys, random.choice([1, 3, 3, 10, 150]))
        changes = {key: None if random.random() < removed else b"%d" % number for key in chosen}
        stored.save(stored.tree.update(changes))
        twin = {key: value for key, value in sorted((twin | changes).items()) if value is not None}
        if number % 9 == 0:  # as a stream is trimmed
            stored.save(stored.tree.splice(0, min(5, len(twin))))
            twin = dict([*twin.items()][5:])
        stored.check_that_no_page_is_left_over()
        assert (len(stored.tree), stored.tree.slice(0, 999)) == (len(twin), ([*twin], [*twin.values()]))
        for key in random.sample(keys, 5):
            assert (stored.tree.get(key), stored.tree.rank(key)) == (twin.get(key), sum(other < key for other in twin))


@pytest.mark.slow
def test_positions(new_seed: int) -> None:
    random, stored, twin = Random(new_seed), Stored(), []
    for number in range(300):
        start = random.choice([0, len(twin), random.randint(0, len(twin))])
        stop = min(len(twin), start + random.choice([0, 0, 1, 7, 90]))
        values = [b"%d.%d" % (number, each) for each in range(random.choice([0, 1, 2, 40]))]
        stored.save(stored.tree.splice(start, stop, values))
        twin[start:stop] = values
        stored.check_that_no_page_is_left_over()
        assert stored.tree.slice(0, len(twin))[1] == twin and stored.tree.slice(start, stop)[1] == twin[start:stop]


@pytest.mark.slow
@pytest.mark.parametrize("changes_max", [2, 24])
def test_numbered_lists(new_seed: int, changes_max: int) -> None:
    """Now and then a change is in the middle, or is made by an older listener, which knows only positions."""
    random, stored, twin = Random(new_seed), Stored(patch_changes_max=changes_max), []
    for number in range(400):
        members = ListValue(view := stored.view(), KEY)
        is_right, count, choice = random.random() < 0.5, random.choice([1, 1, 1, 2, 30]), random.random()
        values, place = [b"%d.%d" % (number, each) for each in range(count)], random.randint(0, len(twin))
        if choice < 0.45:
            members.push(is_right, values)
            twin = twin + values if is_right else values[::-1] + twin
        elif choice < 0.9:
            assert members.pop(is_right, count) == [twin.pop(-is_right) for _ in twin[:count]]
        elif choice < 0.98:
            members.splice(place, min(len(twin), place + (choice < 0.97)), values[:1])
            twin[place : place + (choice < 0.97)] = values[:1]
        if choice < 0.98:
            members.save()
            stored.save(members.tree, (view.changes[KEY] or Item(b"")).value)
        else:
            stored.save(stored.tree.splice(0, 0, values))
            twin[:0] = values
        stored.check_that_no_page_is_left_over()
        assert stored.tree.slice(0, len(stored.tree))[1] == twin


def test_a_change_of_one_member_needs_one_path() -> None:
    stored = Stored(patch_bytes_max=200)
    stored.save(stored.tree.update({b"%05d" % number: b"" for number in range(4096)}))
    changed = stored.tree.update({b"02000": bytes(1000)})
    height = changed.root.height
    assert len(stored.loaded) == height <= math.log2(4096)
    changes = stored.save(changed)
    assert len(changes.written) == len(changes.deleted) == height


def test_small_changes_share_the_writes_of_pages() -> None:
    stored, keys = Stored(), [b"%05d" % number for number in range(4096)]
    stored.save(stored.tree.update(dict.fromkeys(keys, b"")))
    written = [len(stored.save(stored.tree.update({key: b"new"})).written) for key in Random(0).sample(keys, 300)]
    assert 0 < sum(written) < 300 * stored.tree.root.height / 5
