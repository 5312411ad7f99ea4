"""The simulated network between cores. It can delay, duplicate, reorder, drop and replay messages.

Attributes define which links are cut, how many messages are lost, duplicated or delayed, and which kinds are withheld
until there is another leader. Every old message can be delivered again. Time is counted in turns.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from random import Random
from typing import Any, Final

from twisted_kv.simulation.world.world import chance, one_of, shuffled

REPLAYED_MAX: Final = 40
"""The maximum number of old messages that one replay delivers."""


class CoreNetwork:
    """Delivers messages between nodes.

    Args:
        on_released: called for each withheld message that is delivered.

    Attributes:
        turn: the current turn.
        cut: (from, to) of the links that deliver nothing.
        loss, duplicate: share of the messages that are lost or duplicated.
        delays: delays of a message in turns; one is drawn for each.
        withheld_kinds: types of the messages that are withheld.
        withheld_from: receiver → types of the messages that are withheld from it; an empty list means all.
        leak_share: share of the withheld messages that are delivered immediately as well.
    """

    def __init__(self, random: Random, on_released: Callable[[], None] = lambda: None) -> None:
        self._random = random
        self._on_released = on_released
        self.turn = 0
        self._due: defaultdict[int, list[Any]] = defaultdict(list)
        self._sent: defaultdict[int, list[Any]] = defaultdict(list)
        self._kinds: defaultdict[int, defaultdict[type, int]] = defaultdict(lambda: defaultdict(int))
        self._withheld: list[Any] = []
        self.calm()

    def calm(self) -> None:
        """End all faults of the network."""
        self.cut: set[tuple[int, int]] = set()
        self.loss = self.duplicate = self.leak_share = 0.0
        self.delays: tuple[int, ...] = (0,)
        self.withheld_kinds: Collection[type] = ()
        self.withheld_from: dict[int, Collection[type]] = {}

    def post(self, message: Any) -> None:
        """Send a message."""
        to, kind = abs(message.to), type(message)
        self._sent[to].append(message)
        self._kinds[to][kind] += 1
        if kind in self.withheld_kinds or (to in self.withheld_from and kind in (self.withheld_from[to] or (kind,))):
            self._withheld.append(message)
            if not chance(self._random, self.leak_share):
                return
        if self.loss and chance(self._random, self.loss):
            return
        self._schedule(message)
        if self.duplicate and chance(self._random, self.duplicate):
            self._schedule(message, one_of(self._random, (0, 1, 3, 10)))

    def receive(self, paused: Collection[int]) -> Iterator[Any]:
        """Yield this turn's messages in random order, including messages sent meanwhile.

        Messages to the receivers in ``paused`` wait for the next turn.
        """
        while due := self._take_due():
            for message in shuffled(self._random, due):
                if abs(message.to) in paused:
                    self._due[self.turn + 1].append(message)
                elif (abs(message.sender), abs(message.to)) not in self.cut:
                    yield message

    def release_withheld(self) -> None:
        """Deliver most of the withheld messages, and keep the others."""
        kept, self._withheld = self._withheld, []
        for message in shuffled(self._random, kept):
            if chance(self._random, 0.7):
                self._schedule(message, one_of(self._random, (0, 0, 1, 4)))
                self._on_released()
            else:
                self._withheld.append(message)

    def drop_withheld(self) -> None:
        """Drop all withheld messages."""
        self._withheld = []

    def replay(self, to: int, matches: Callable[[Any], bool]) -> int:
        """Redeliver up to ``REPLAYED_MAX`` matching old messages to a node, and return how many.

        Half of the time, only recent messages are used.
        """
        found = [message for message in self._sent[to] if matches(message)]
        if chance(self._random, 0.5):
            found = found[-2 * REPLAYED_MAX :]
        chosen = shuffled(self._random, found)[:REPLAYED_MAX]
        for message in chosen:
            self._schedule(message, 0)
        return len(chosen)

    def kinds_sent(self, to: int) -> Mapping[type, int]:
        """Return the number of messages sent to a node, by type, in order of each type's first occurrence."""
        return dict(self._kinds[to])

    def _take_due(self) -> list[Any]:
        """Remove and return all messages due in this turn or before."""
        return [message for turn in sorted(self._due) if turn <= self.turn for message in self._due.pop(turn)]

    def _schedule(self, message: Any, more: int = 0) -> None:
        self._due[self.turn + one_of(self._random, self.delays) + more].append(message)
