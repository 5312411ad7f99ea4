"""Symmetry reduction: identifies states that differ only in node IDs and command names, so that one stands for all.

If a core treats all nodes alike, node ids can be exchanged in a whole state without changing what can follow. The
smallest packed state represents all such renamings. To avoid trying every renaming, nodes are sorted by their *shape*:
the part of their state without any names.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import permutations, product
from typing import Any

from twisted_kv.simulation.cores.model_checker.freeze import rename


class ValueNumbers(dict[Any, int]):
    """Interns values: gives each new value the next number. ``by_number`` lists the values by number."""

    def __init__(self) -> None:
        self.by_number: list[Any] = []

    def __missing__(self, value: Any) -> int:
        number = self[value] = len(self.by_number)
        self.by_number.append(value)
        return number


class Renaming:
    """One permutation of node IDs and command names. It caches the result for each interned value.

    Args:
        places: the new position of each node.
        commands: old name → new name.
        node_fields: names of the fields that contain node ids.
        normalize: restores the order within a value after the exchange.

    Attributes:
        sent: results for sets of messages, stored here by the model.
    """

    def __init__(
        self,
        places: Sequence[int],
        commands: Mapping[bytes, bytes],
        node_fields: frozenset[str],
        normalize: Callable[[Any], Any],
    ) -> None:
        self.places = places
        self._nodes = {place + 1: to + 1 for place, to in enumerate(places)}
        self._commands = commands
        self._fields = node_fields
        self._normalize = normalize
        self.sent: dict[int, int] = {}
        self._known: dict[int, dict[int, int]] = {}
        self.is_identity = all(place == to for place, to in enumerate(places)) and all(
            name == other for name, other in commands.items()
        )

    def number_of(self, numbers: ValueNumbers, number: int) -> int:
        """Return the number of the renamed value. Both numbers belong to ``numbers``."""
        known = self._known.setdefault(id(numbers), {})
        other = known.get(number)
        if other is None:
            other = known[number] = numbers[self.value(numbers.by_number[number])]
        return other

    def value(self, value: Any) -> Any:
        """Return the renamed value."""
        return self._normalize(rename(value, self._nodes, self._commands, self._fields))


class Renamings:
    """All permutations of node IDs and command names in a model.

    Args:
        size: number of nodes.
        node_fields, normalize: as for ``Renaming``.
    """

    def __init__(self, size: int, node_fields: frozenset[str], normalize: Callable[[Any], Any]) -> None:
        self._size = size
        self._normalize = normalize
        self._fields = node_fields
        self._chosen: dict[tuple[tuple[int, ...], int], tuple[Renaming, ...]] = {}
        self._made: dict[tuple[tuple[int, ...], tuple[int, ...]], Renaming] = {}

    def candidates(self, shapes: tuple[int, ...], commands: int) -> tuple[Renaming, ...]:
        """Return the renamings that sort the nodes by shape, for each order of the first ``commands`` commands."""
        key = shapes, commands
        chosen = self._chosen.get(key)
        if chosen is None:
            orders = list(permutations(range(1, commands + 1)))
            renamings = [self._renaming(places, order) for places, order in product(_ascending(shapes), orders)]
            chosen = self._chosen[key] = tuple(renamings)
        return chosen

    def all(self) -> Iterable[Renaming]:
        """Return every permutation of the node IDs."""
        return self.candidates((0,) * self._size, 0)

    def _renaming(self, places: tuple[int, ...], order: tuple[int, ...]) -> Renaming:
        made = self._made.get((places, order))
        if made is None:
            commands = {b"%d" % number: b"%d" % other for number, other in enumerate(order, 1)}
            made = self._made[places, order] = Renaming(places, commands, self._fields, self._normalize)
        return made


def _ascending(shapes: Sequence[int]) -> Iterable[tuple[int, ...]]:
    """Yield each permutation that sorts the shapes."""
    ascending = sorted(shapes)
    for places in permutations(range(len(shapes))):
        if all(ascending[to] == shape for to, shape in zip(places, shapes, strict=True)):
            yield places
