"""The links between simulated hosts: which of them are cut, slow or unreliable.

A link is a pair of hosts in one direction. ``UNRELIABLE`` has the values of the network of the public Raft labs
(MIT 6.5840).
"""

from collections.abc import Iterable, Sequence
from itertools import permutations
from math import inf
from typing import Final

import msgspec

from twisted_kv.simulation.world.name_resolver import LookupFault


class Conditions(msgspec.Struct, frozen=True, kw_only=True):
    """The latency, bandwidth and fault probabilities of a link.

    Pairs are (minimum, maximum) seconds, uniformly distributed. Fields without a unit are probabilities.

    Attributes:
        request_seconds, reply_seconds: latency.
        bytes_per_second: bandwidth, which all connections of the link share; only on simulated TCP.
        request_loss, reply_loss: the message is lost.
        silence: the share of lost messages after which the caller sees nothing for a second, or for as long as the link
            is cut. After the others, it sees a lost connection after ``error_seconds``.
        duplicate: the request is delivered twice; the second answer is discarded. If a call is executed a second time,
            the caller gets no answer, because a stream never repeats a request that was answered.
        late: the message is delayed by ``late_seconds`` more.
        withhold: a one-way message is withheld until ``Hub.release_withheld``; its duplicate is not.
        error_seconds: time until a caller notices that the other side is dead or cut off.
        unknown_error: a call is executed, and then fails with an error type that the caller does not know; only on
            simulated TCP.
    """

    request_seconds: tuple[float, float] = (0.001, 0.005)
    reply_seconds: tuple[float, float] = (0.001, 0.005)
    bytes_per_second: float = inf
    request_loss: float = 0.0
    reply_loss: float = 0.0
    silence: float = 0.4
    duplicate: float = 0.0
    late: float = 0.0
    late_seconds: tuple[float, float] = (0.2, 2.2)
    withhold: float = 0.0
    error_seconds: tuple[float, float] = (0.0, 0.1)
    unknown_error: float = 0.0


RELIABLE: Final = Conditions()
UNRELIABLE: Final = Conditions(request_seconds=(0.0, 0.026), request_loss=0.1, reply_loss=0.1)


class Links:
    """All links of a network.

    Attributes:
        conditions: the default conditions, for links that have none of their own.
        names: (resolving host, name) → current fault of its name look-ups; only with simulated TCP.
    """

    def __init__(self, conditions: Conditions = RELIABLE) -> None:
        self.conditions = conditions
        self._cuts: set[tuple[str, str]] = set()
        self._link_conditions: dict[tuple[str, str], Conditions] = {}
        self.names: dict[tuple[str, str], LookupFault] = {}

    def cut(self, source: str, target: str) -> None:
        """Drop all messages from source to target, including ones in flight. The other direction is unaffected."""
        self._cuts.add((source, target))

    def partition(self, *sides: Iterable[str]) -> None:
        """Cut all links between hosts of different sides. Hosts that are on no side keep all their links."""
        for left_side, right_side in permutations([tuple(side) for side in sides], 2):
            self._cuts.update((source, target) for source in left_side for target in right_side)

    def set_conditions(self, source: str, target: str, conditions: Conditions) -> None:
        """Override the default conditions for one link."""
        self._link_conditions[source, target] = conditions

    def bridge(self, one: Iterable[str], other: Iterable[str], both: str) -> None:
        """Separate two sides, except for one host that reaches both."""
        self.partition([name for name in one if name != both], [name for name in other if name != both])

    def ring(self, hosts: Sequence[str]) -> None:
        """Cut all links except between neighbors in this list. The first and last hosts are also neighbors."""
        for position, source in enumerate(hosts):
            neighbours = (hosts[position - 1], hosts[(position + 1) % len(hosts)])
            self._cuts.update((source, target) for target in hosts if target != source and target not in neighbours)

    @property
    def cuts(self) -> Sequence[tuple[str, str]]:
        """All links that are cut, sorted."""
        return sorted(self._cuts)

    def restore_link(self, source: str, target: str) -> None:
        """Restore this link if it is cut."""
        self._cuts.discard((source, target))

    def heal(self) -> None:
        """Restore all links, reset them to the default conditions, and end all name lookup faults."""
        self._cuts.clear()
        self._link_conditions.clear()
        self.names.clear()

    def link(self, source: str, target: str) -> Conditions:
        """Return the current conditions of a link."""
        return self._link_conditions.get((source, target), self.conditions)

    def is_cut(self, source: str, target: str) -> bool:
        """Whether the link is cut."""
        return (source, target) in self._cuts
