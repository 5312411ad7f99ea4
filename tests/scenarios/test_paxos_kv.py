"""The tests of the Paxos course for the key/value service.

In the course, clients choose the server that proposes. Here only the leader proposes, so a call "through" a server is a
call made while that server leads. Clients know the expected result of every call: ``put_hash`` returns the previous
value and takes effect exactly once. ``KvLab.run_checked`` also checks that all calls of a test are linearizable.
"""

import gc
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred

from tests.scenarios.kv_lab import GID, KvLab
from tests.scenarios.lab_cluster import TIMEOUT_SECONDS, gather, hashed
from tests.scenarios.test_kv_3a import no_progress_in_minority, progress_in_majority
from twisted_kv.replica.handlers.history_limits import HistoryTrimmer
from twisted_kv.replica.handlers.journal_handlers import JournalHandlers
from twisted_kv.simulation.world.world import between, one_of

PAXOS = "paxos"
ROUNDS = 20
CLIENTS = 15
VALUE_BYTES = 1_000_000


@pytest.mark.long
def test_basic(tmp_path: Path) -> None:
    """Fails if ``put_hash`` returns the new value."""
    lab = KvLab(tmp_path, 3, consensus=PAXOS)

    async def scenario(lab: KvLab) -> None:
        await basic(lab)
        await concurrent_clients(lab)

    lab.run_checked(scenario)


async def basic(lab: KvLab) -> None:
    """A value that was put through one server is read through each."""
    clerk = lab.clerk()
    assert await lab.recorded(clerk, "put_hash", "a", "x") == ""
    await lab.recorded(clerk, "put", "a", "aa")
    assert await values_by_server(lab, "a") == ["aa"] * 3
    await lab.lead(GID, 2)
    await lab.recorded(clerk, "put", "a", "aaa")
    assert await values_by_server(lab, "a") == ["aaa"] * 3


async def concurrent_clients(lab: KvLab) -> None:
    """In each of twenty rounds, fifteen clients put or get once while leadership moves to a random server; afterwards
    all servers return the same value."""
    clerks = [lab.clerk() for _ in range(CLIENTS)]
    for number in range(ROUNDS):
        calls = [
            lab.recorded(clerk, "put", "b", f"{number}/{client}")
            if lab.rng.random() < 0.5
            else lab.recorded(clerk, "get", "b")
            for client, clerk in enumerate(clerks)
        ]
        await gather([*calls, lab.lead(GID, one_of(lab.rng, lab.nodes))])
        assert len(set(await values_by_server(lab, "b"))) == 1


async def values_by_server(lab: KvLab, key: str) -> list[str]:
    """Return the value of a key as read through each server."""
    clerk, values = lab.clerk(), []
    for node in lab.nodes:
        await lab.lead(GID, node)
        values.append(await lab.recorded(clerk, "get", key))
    return values


@pytest.mark.long
def test_done(tmp_path: Path) -> None:
    """The core frees memory: after ten keys of 1 MB were written four times, cores and state machines of the three
    servers hold at most twice the live data, 3 × 10 × 1 MB × 2 = 60 MB.

    Fails if the core does not delete slots that a checkpoint contains.
    """
    lab = KvLab(tmp_path, 3, VALUE_BYTES, consensus=PAXOS)

    async def scenario(lab: KvLab) -> None:
        clerk = lab.clerk()
        for turn in range(4):
            for number in range(10):
                await lab.lead(GID, (turn + number) % 3 + 1)
                value = lab.rng.randbytes(VALUE_BYTES // 2).hex()
                await clerk.put(str(number), value, timeout=TIMEOUT_SECONDS)
                assert await clerk.get(str(number), timeout=TIMEOUT_SECONDS) == value
        await lab.sleep(1.0)
        live = 3 * 10 * VALUE_BYTES
        assert live <= sum(bytes_held_by(*lab.core_and_state_machine(node)) for node in lab.nodes) <= 2 * live

    lab.run_checked(scenario)


def bytes_held_by(*roots: Any) -> int:
    """Return the total length of all str and bytes objects reachable from these. The state machine calls its
    server's trimmer and the clock of its journals, which lead to the whole simulation, and nothing else of the server.
    """
    seen: set[int] = set()
    total, pending = 0, list(roots)
    while pending:
        value = pending.pop()
        if id(value) not in seen and not isinstance(
            value, (type, ModuleType, FunctionType, HistoryTrimmer, JournalHandlers)
        ):
            seen.add(id(value))
            total += len(value) if isinstance(value, (str, bytes)) else 0
            pending += gc.get_referents(value)
    return total


@pytest.mark.slow
def test_partition(tmp_path: Path) -> None:
    """A majority makes progress and a minority none. Its put completes when its server is in a majority, and its get
    when that one's server is, too.

    Fails if two of five servers are a quorum, or if a leader answers reads without a quorum.
    """
    lab = KvLab(tmp_path, 5, consensus=PAXOS)

    async def scenario(lab: KvLab) -> None:
        first, second, third, fourth, fifth = map(lab.server, lab.nodes)
        (q, majority_clerk), (a, putting), (b, getting) = (lab.clerk_with_host() for _ in range(3))
        await lab.lead(GID, 1)
        await lab.recorded(majority_clerk, "put", "1", "12")
        await lab.lead(GID, 3)
        await lab.recorded(majority_clerk, "put", "1", "13")
        await lab.lead(GID, 4)
        assert await lab.recorded(majority_clerk, "get", "1") == "13"
        await lab.lead(GID, 1)

        lab.partition([q, third, fourth, fifth], [a, b, first, second])
        await progress_in_majority(lab, majority_clerk)
        put, get = lab.recorded(putting, "put", "1", "15"), lab.recorded(getting, "get", "1")
        await no_progress_in_minority(lab, majority_clerk, [put, get])

        lab.partition([q, a, first, third, fourth, fifth], [b, second])
        await within(lab, 3.0, put)
        assert not get.called
        assert await lab.recorded(majority_clerk, "get", "1") == "15"

        lab.partition([q, a, b, first, second, third], [fourth, fifth])
        assert await within(lab, 10.0, get) == "15"
        assert await lab.recorded(majority_clerk, "get", "1") == "15"

    lab.run_checked(scenario)


async def within(lab: KvLab, seconds: float, call: Any) -> Any:
    """Return the result of a call; fail if it takes longer."""
    started = lab.clock.seconds()
    result = await call
    assert lab.clock.seconds() - started <= seconds
    return result


@pytest.mark.long
def test_unreliable(tmp_path: Path) -> None:
    """A tenth of the requests and answers is lost: every ``put_hash`` takes effect once and returns the previous value,
    and clients that share a key leave the same value on all servers.

    Fails if ``Sessions.recall`` does not return the stored result.
    """
    lab = KvLab(tmp_path, 3, consensus=PAXOS)

    async def scenario(lab: KvLab) -> None:
        lab.set_unreliable(True)
        await basic(lab)
        for number in range(6):
            await gather(chain_and_read(lab, f"{number}/{client}") for client in range(5))
        await concurrent_clients(lab)

    lab.run_checked(scenario)


async def chain_and_read(lab: KvLab, key: str) -> None:
    """Read, make three ``put_hash`` calls, and read twice after 100 ms."""
    client = ChainClient(lab, key)
    await client.read()
    for number in range(3):
        await client.hash(str(number))
    await lab.sleep(0.1)
    await client.read()
    await client.read()


@pytest.mark.slow
def test_hole(tmp_path: Path) -> None:
    """The leader is repeatedly separated from the majority during the calls of ten clients. The majority continues
    although some slots are not decided, and every client reads what it wrote.

    Just before, the leader reaches only one server of the majority, so its successor has to learn accepted values from
    the others. Fails if a new leader does not adopt them.
    """
    lab = KvLab(tmp_path, 5, consensus=PAXOS)

    async def scenario(lab: KvLab) -> None:
        first, second, *others = map(lab.server, lab.nodes)
        q, majority_clerk = lab.clerk_with_host()
        clients = [ChainClient(lab, str(client)) for client in range(10)]
        for number in range(5):
            await lab.recorded(majority_clerk, "put", "q", f"{number}")
            await lab.lead(GID, number % 2 + 1)
            for client in clients:
                client.start()
            await lab.sleep(0.1)
            for unreachable in others[1:]:
                lab.cut(lab.server(number % 2 + 1), unreachable)
            await lab.sleep(0.1)
            lab.partition([first, second, *(client.name for client in clients)], [q, *others])
            assert await lab.recorded(majority_clerk, "get", "q") == f"{number}"
            await lab.recorded(majority_clerk, "put", "q", f"{number}{number}")
            assert await lab.recorded(majority_clerk, "get", "q") == f"{number}{number}"
            lab.heal()
            await gather(client.stop() for client in clients)
        assert len(lab.history) > 500

    lab.run_checked(scenario)


@pytest.mark.slow
def test_many_partition(tmp_path: Path) -> None:
    """For 20 s, five servers on an unreliable network are split into three random sets every 0 to 199 ms while ten
    clients chain ``put_hash`` calls and read; every result is exact, and every call completes.

    Fails if ``Sessions.recall`` does not return the stored result.
    """
    lab = KvLab(tmp_path, 5, consensus=PAXOS)

    async def scenario(lab: KvLab) -> None:
        lab.set_unreliable(True)
        clients = [ChainClient(lab, str(client)) for client in range(10)]
        for client in clients:
            client.start()
        end = lab.clock.seconds() + 20.0
        while lab.clock.seconds() < end:
            sides: tuple[list[str], ...] = ([], [], [])
            for node in lab.nodes:
                one_of(lab.rng, sides).append(lab.server(node))
            lab.partition(*sides)
            await lab.sleep(between(lab.rng, 0.0, 0.2))
        lab.heal()
        await gather(client.stop() for client in clients)
        assert len(lab.history) > 40

    lab.run_checked(scenario)


class ChainClient:
    """Chains ``put_hash`` calls on its own key and checks every result.

    Attributes:
        name: its host.
    """

    def __init__(self, lab: KvLab, key: str) -> None:
        self.name, self._clerk = lab.clerk_with_host()
        self._lab = lab
        self._key = key
        self._value = ""

    async def hash(self, argument: str) -> None:
        """Make one ``put_hash`` call, which must return the previous value."""
        assert await self._lab.recorded(self._clerk, "put_hash", self._key, argument) == self._value
        self._value = hashed(self._value, argument)

    async def read(self) -> None:
        assert await self._lab.recorded(self._clerk, "get", self._key) == self._value

    def start(self) -> None:
        """Alternate ``hash`` and ``read`` until stopped."""
        self._stopping = False
        self._task = ensureDeferred(self._run())

    async def stop(self) -> None:
        """Start no further call, and wait for the one in progress."""
        self._stopping = True
        await self._task

    async def _run(self) -> None:
        number = 0
        while not self._stopping:
            number += 1
            await self.hash(str(number))
            await self.read()
