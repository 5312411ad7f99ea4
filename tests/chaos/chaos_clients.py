"""The load of a chaos test: the simulator's clients with real Clerks, and administrators.

Each round has new keys and tokens, so its history can be checked alone. The Clerks are used in all rounds of a cluster,
and so keep their sessions and cached configuration.
"""

from collections.abc import Iterator, Mapping
from itertools import pairwise
from random import Random
from typing import Any, Final

from twisted.internet.defer import DeferredList
from twisted.logger import Logger

from tests.chaos.chaos_servers import SHARDS, Fleet
from twisted_kv import Clerk, ControllerClerk
from twisted_kv.simulation.checkers.history import CallHistory, RecordedCall, Verb
from twisted_kv.simulation.workloads.administrators import Administrator
from twisted_kv.simulation.workloads.keys import (
    CALLS_PER_KEY_MAX,
    FULL_MIX,
    LAB_MIX,
    Client,
    RandomClient,
    SingleWriterClient,
)
from twisted_kv.simulation.world.world import one_of

SINGLE_WRITERS: Final = 2
RANDOM_CLIENTS: Final = 4
READERS: Final = 2
ADMINISTRATORS: Final = 2
SHARED_KEYS: Final = 6
UNKNOWN_PER_KEY_MAX: Final = 6
READ_ONLY: Final[Mapping[Verb, float]] = {"get": 1.0}
TIMEOUTS: Final = (0.5, 2.0, 10.0)
"""Of the calls, by client in turn: short ones cause unknown outcomes, long ones many retries."""
CHURN_SECONDS: Final = (0.5, 5.0)
PAUSE_SECONDS: Final = (0.0, 0.04)


class ClientPool:
    """The Clerks of all clients and administrators of one cluster."""

    log = Logger()

    def __init__(self, reactor: Any, random: Random, fleet: Fleet) -> None:
        self._reactor = reactor
        self._random = random
        self._fleet = fleet
        controllers = fleet.client_endpoints(0)
        self._clerks = [Clerk(controllers, reactor) for _ in range(SINGLE_WRITERS + RANDOM_CLIENTS + READERS)]
        self._admins = [ControllerClerk(controllers, reactor) for _ in range(ADMINISTRATORS)]
        self.final_reader = Clerk(controllers, reactor)
        self.admin = ControllerClerk(controllers, reactor)

    def load(self, name: str, history: CallHistory) -> Load:
        """Return new clients that use the same Clerks."""
        load = Load(self._reactor)
        load.clients = list(self._clients(name, history, load))
        return load

    def administrators(self) -> list[Administrator]:
        """Return two administrators that work at the same time, independently of each other."""
        groups = {gid: self._fleet.client_endpoints(gid) for gid in self._fleet.groups if gid}
        return [
            Administrator(
                clerk, groups, SHARDS, self._reactor, Random(self._random.getrandbits(64)), CHURN_SECONDS, timeout=8.0
            )
            for clerk in self._admins
        ]

    async def close(self) -> None:
        """Cancel all calls."""
        clerks = [*self._clerks, *self._admins, self.final_reader, self.admin]
        await DeferredList([clerk.close() for clerk in clerks])

    def _clients(self, name: str, history: CallHistory, load: Load) -> Iterator[Client]:
        keys = SharedKeys(name)
        mix = one_of(self._random, (LAB_MIX, FULL_MIX))
        kinds: list[tuple[type[Client], dict[str, Any]]] = [(TimedSingleWriter, {})] * SINGLE_WRITERS
        kinds += [(TimedRandomClient, {"keys": keys, "mix": mix})] * RANDOM_CLIENTS
        kinds += [(TimedRandomClient, {"keys": keys, "mix": READ_ONLY})] * READERS
        for number, (clerk, (kind, more)) in enumerate(zip(self._clerks, kinds, strict=True)):
            random = Random(self._random.getrandbits(64))
            client = kind(
                f"{name}.{number}",
                clerk,
                history,
                self._reactor,
                random,
                PAUSE_SECONDS,
                TIMEOUTS[number % len(TIMEOUTS)],
                **more,
            )
            client.load = load  # type: ignore[attr-defined]
            yield client


class Load:
    """The clients of one round.

    Attributes:
        answered: times at which successful calls returned.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self.clients: list[Client] = []
        self.answered: list[float] = []

    @property
    def idle(self) -> bool:
        """Whether every call has returned, after ``stop``."""
        return all(client.idle for client in self.clients)

    @property
    def warmed_up(self) -> bool:
        """Whether there have been several answers per client."""
        return len(self.answered) >= 3 * len(self.clients)

    def start(self) -> None:
        for client in self.clients:
            client.start()

    def stop(self) -> None:
        for client in self.clients:
            client.stop()

    def on_success(self) -> None:
        """Record the time of a successful call."""
        self.answered.append(self._reactor.seconds())

    def between(self, begin: float, end: float) -> list[float]:
        """Return the times of successful calls in this interval."""
        return [time for time in self.answered if begin <= time < end]

    def worst_gap(self, begin: float, end: float) -> float:
        """Return the longest time without a successful call."""
        times = [begin, *self.between(begin, end), end]
        return max(later - earlier for earlier, later in pairwise(times))


class TimedSingleWriter(SingleWriterClient):
    """Also records the times of successful calls."""

    load: Load

    def succeeded(self, call: RecordedCall) -> None:
        super().succeeded(call)
        self.load.on_success()


class TimedRandomClient(RandomClient):
    """Also records the times of successful calls."""

    load: Load

    def succeeded(self, call: RecordedCall) -> None:
        super().succeeded(call)
        self.load.on_success()


class SharedKeys:
    """Keys that several clients use, in all shards. Each is replaced after some calls."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._count = 0
        self._calls: dict[str, int] = {}
        self._unknown: dict[str, int] = {}
        self._names = [self._new_key() for _ in range(SHARED_KEYS)]

    def pick(self, random: Random) -> str:
        """Return one of the keys, drawn at random."""
        place = one_of(random, range(len(self._names)))
        name = self._names[place]
        if self._calls[name] >= CALLS_PER_KEY_MAX or self._unknown[name] >= UNKNOWN_PER_KEY_MAX:
            name = self._names[place] = self._new_key()
        self._calls[name] += 1
        return name

    def unsettled(self, name: str) -> None:
        """Count a call with an unknown outcome."""
        self._unknown[name] += 1

    def _new_key(self) -> str:
        self._count += 1
        name = f"{self._prefix}/shared{self._count}"
        self._calls[name] = self._unknown[name] = 0
        return name
