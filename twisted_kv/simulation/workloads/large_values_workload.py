"""A client with values of several hundred kilobytes, which are sent in several messages. It uses keys of its own."""

from __future__ import annotations

from typing import Final

from twisted_kv.simulation.checkers.history import RecordedCall, Verb
from twisted_kv.simulation.workloads.workload import Client
from twisted_kv.simulation.world.world import between, one_of

VALUE_CHARACTERS: Final = (300_000, 700_000)
KEYS: Final = 2
PUT_SHARE: Final = 0.4
"""Share of puts; the other calls are reads."""


class LargeValueClient(Client):
    """Puts large values and reads them."""

    _generation = 0

    def choose(self) -> tuple[Verb, str, str | None]:
        key = f"{{{self.name}.{self._generation}}}/{one_of(self._random, range(KEYS))}"
        if self._random.random() < PUT_SHARE:
            return "put", key, self.token() + "x" * int(between(self._random, *VALUE_CHARACTERS))
        return "get", key, None

    def unsettled(self, call: RecordedCall) -> None:
        # Each unknown outcome makes the linearizability check slower, so other keys are used from now on.
        self._generation += 1
