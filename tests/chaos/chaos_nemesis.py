"""Injects random faults into processes, links, disks and clocks.

Every fault ends after some time; ``end_faults`` ends all at once. A seed repeats the sequence of faults, but not their
exact timing.
"""

import math
import signal
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Final

from tests.chaos.chaos_proxy import BLACK_HOLE, CUT, FROZEN, LinkConditions
from tests.chaos.chaos_servers import CLIENTS, Fleet, Server
from tests.chaos.chaos_status import StatusPoller
from twisted_kv.simulation.world.world import between, one_of, shuffled, weighted

INTERVAL_SECONDS: Final = (0.5, 3.5)
DURATION_SECONDS: Final = (0.3, 8.0)
PAUSE_SECONDS: Final = (0.1, 30.0)
HOUR: Final = 3600.0

FAULTS: Final[Mapping[str, Mapping[str, float]]] = {
    "kill": {"kill_one": 2.0, "kill_leader": 3.0, "kill_majority": 1.0, "kill_group": 1.0},
    "power": {"power_off": 1.5},
    "terminate": {"terminate_one": 1.0, "terminate_leader": 2.0},
    "stop": {"stop_one": 1.5, "stop_leader": 2.5, "stop_majority": 1.0},
    "partition": {"halves": 1.5, "ring": 1.0, "one_way": 2.0, "leader_alone": 2.5, "bridge": 1.5, "clients_cut": 1.0},
    "link": {"slow_links": 1.0, "narrow_links": 0.7, "resets": 1.5, "half_open": 1.5, "frozen": 1.0},
    "full": {"full_disk": 1.5},
    "disk": {"failing_sync": 1.5, "slow_disk": 1.0, "hung_disk": 1.5},
    "wipe": {"wipe": 1.5},
    "clock": {"clock_step": 1.0, "clock_strobe": 1.0},
}
"""Family → method of Nemesis → weight. ``--faults`` accepts both names."""


def select_faults(names: Sequence[str], can_fail_disks: bool, can_fill_disks: bool) -> dict[str, float]:
    """Return fault → weight for these families or names; all if there are none.

    Args:
        can_fail_disks: whether syncs can be made to fail.
        can_fill_disks: whether some disk can be filled.

    Raises:
        KeyError: unknown name.
    """
    everything = {name: weight for family in FAULTS.values() for name, weight in family.items()}
    wanted: dict[str, float] = {} if names else dict(everything)
    for name in names:
        wanted |= FAULTS[name] if name in FAULTS else {name: everything[name]}
    possible = {"disk": can_fail_disks, "full": can_fill_disks}
    impossible = [name for family, can in possible.items() if not can for name in FAULTS[family]]
    return {name: weight for name, weight in wanted.items() if name not in impossible}


class Nemesis:
    """Injects faults into a fleet.

    Args:
        faults: name of a method → weight.

    Attributes:
        count: how often each fault was injected, in all rounds.
        events: (time in seconds, description) of each fault.
    """

    def __init__(
        self, reactor: Any, random: Random, fleet: Fleet, status_poller: StatusPoller, faults: Mapping[str, float]
    ) -> None:
        self._reactor = reactor
        self._random = random
        self._fleet = fleet
        self._status = status_poller
        self._faults = faults
        self._timers: set[Any] = set()
        self._faulty_links: list[tuple[str, str]] = []
        self._network_fault = 0
        self._wiped: dict[int, Server] = {}
        self._active = False
        self.count: Counter[str] = Counter()
        self.events: list[tuple[float, str]] = []

    def start(self) -> None:
        self._active = True
        self._schedule()

    def end_faults(self) -> None:
        """End all faults: restore links, disks and clocks, and resume or start all servers."""
        self.stop()
        self._record("faults end")
        self._fleet.mesh.heal()
        for server in self._fleet:
            server.clear_faults()
            server.clear_faults("clock")
            server.resume()
            self._fleet.spawn(server)

    def stop(self) -> None:
        """Inject no more faults; leave the present ones."""
        self._active = False
        for timer in self._timers:
            if timer.active():
                timer.cancel()
        self._timers.clear()

    def _schedule(self) -> None:
        if self._faults:
            self._later(between(self._random, *INTERVAL_SECONDS), self._inject)

    def _inject(self) -> None:
        name = weighted(self._random, self._faults)
        if getattr(self, name)() is not False:
            self.count[name] += 1
        self._schedule()

    # ── processes ──────────────────────────────────────────────────────────────────────────────────

    def kill_one(self) -> bool:
        """SIGKILL one server."""
        return self._kill(self._some_server())

    def kill_leader(self) -> bool:
        """SIGKILL a leader."""
        return self._kill(self._some_leader())

    def kill_majority(self) -> bool:
        """SIGKILL two of three."""
        return self._kill(*shuffled(self._random, self._some_group())[:2])

    def kill_group(self) -> bool:
        """SIGKILL a whole group."""
        return self._kill(*self._some_group())

    def power_off(self) -> bool:
        """SIGKILL all servers at once."""
        return self._kill(*self._fleet)

    def terminate_one(self) -> bool:
        """SIGTERM one server."""
        return self._terminate(self._some_server())

    def terminate_leader(self) -> bool:
        """SIGTERM a leader."""
        return self._terminate(self._some_leader())

    def stop_one(self) -> bool:
        """SIGSTOP one server."""
        return self._pause(self._some_server())

    def stop_leader(self) -> bool:
        """SIGSTOP a leader (hazard 25)."""
        return self._pause(self._some_leader())

    def stop_majority(self) -> bool:
        """SIGSTOP two of three."""
        return self._pause(*shuffled(self._random, self._some_group())[:2])

    def wipe(self) -> bool:
        """A server loses its disk and returns as a learner (hazard 9).

        It is always the same one of a group, so that the others remain a majority of the voters.
        """
        members = self._some_group()
        victim = self._wiped.setdefault(members[0].gid, one_of(self._random, members))
        if not victim.running or victim.port is None:
            return False
        self._record("wipe", victim)
        victim.end(signal.SIGKILL)
        victim.gone().addCallback(lambda _: victim.wipe())
        self._undo_later(self._boot, victim)
        return True

    # ── partitions ─────────────────────────────────────────────────────────────────────────────────

    def halves(self) -> bool:
        """Split the servers into two sides."""
        sides = {server.name: self._random.getrandbits(1) for server in self._fleet}
        cut = self._random_cut()
        return self._set_conditions({link: cut for link in self._between_servers() if sides[link[0]] != sides[link[1]]})

    def ring(self) -> bool:
        """In every group, each member can connect only to the next one."""
        cut = self._random_cut()
        order = {server.name: place for place, server in enumerate(shuffled(self._random, list(self._fleet)))}
        broken = {}
        for members in self._fleet.groups.values():
            row = sorted((server.name for server in members), key=order.__getitem__)
            ways = {(name, row[(place + 1) % len(row)]) for place, name in enumerate(row)}
            broken |= {(a, b): cut for a in row for b in row if a != b and (a, b) not in ways}
        return self._set_conditions(broken)

    def one_way(self) -> bool:
        """Some links lose everything in one direction, without an error."""
        oneway = (LinkConditions(out="drop"), LinkConditions(back="drop"))
        links = [link for link in self._between_servers() if self._random.random() < 0.25]
        return self._set_conditions({link: one_of(self._random, oneway) for link in links})

    def leader_alone(self) -> bool:
        """No other server reaches a leader, but all clients do (hazard 22)."""
        leader = self._some_leader()
        cut = self._random_cut()
        if leader is None:
            return False
        return self._set_conditions({link: cut for link in self._between_servers() if leader.name in link})

    def bridge(self) -> bool:
        """In one group, two members are connected only through the third."""
        one, other, _ = (server.name for server in shuffled(self._random, self._some_group()))
        cut = self._random_cut()
        return self._set_conditions({(one, other): cut, (other, one): cut})

    def clients_cut(self) -> bool:
        """Clients and other groups do not reach some servers."""
        cut = self._random_cut()
        return self._set_conditions(
            {(CLIENTS, server.name): cut for server in self._fleet if self._random.random() < 0.5}
        )

    # ── links ──────────────────────────────────────────────────────────────────────────────────────

    def slow_links(self) -> bool:
        """Long and varying delays on the links of one server, or on all."""
        most = one_of(self._random, (0.05, 0.2, 0.8))
        return self._set_conditions(dict.fromkeys(self._some_links(), LinkConditions(delay_seconds=(most / 10, most))))

    def narrow_links(self) -> bool:
        """Links with little bandwidth."""
        return self._set_conditions(dict.fromkeys(self._some_links(), LinkConditions(bytes_per_second=20_000.0)))

    def resets(self) -> bool:
        """Connections break repeatedly, at random times or when data should be forwarded."""
        return self._set_conditions(
            dict.fromkeys(self._some_links(), LinkConditions(resets_per_second=1.0, reset_chance=0.02))
        )

    def half_open(self) -> bool:
        """Connections are accepted, but everything sent is lost without an error."""
        return self._set_conditions(dict.fromkeys(self._some_links(), BLACK_HOLE))

    def frozen(self) -> bool:
        """Links deliver nothing, and everything later."""
        return self._set_conditions(dict.fromkeys(self._some_links(), FROZEN))

    # ── disks and clocks ───────────────────────────────────────────────────────────────────────────

    def full_disk(self) -> bool:
        """A disk is full (hazard 28)."""
        able = [server for server in self._fleet if server.small_disk or self._fleet.can_fail_disks]
        victim = one_of(self._random, able)
        if not victim.running:
            return False
        self._record("full_disk", victim)
        victim.fill_disk()
        self._undo_later(victim.clear_faults, "full")
        return True

    def failing_sync(self) -> bool:
        """Syncs fail (hazard 27)."""
        victim = self._disk_fault("eio", "")
        if victim is not None:
            self._undo_later(self._boot, victim)
        return victim is not None

    def slow_disk(self) -> bool:
        """Syncs are slow."""
        return self._disk_fault("slow", one_of(self._random, ("20", "100", "300"))) is not None

    def hung_disk(self) -> bool:
        """Syncs do not return (hazard 7)."""
        return self._disk_fault("hung", "") is not None

    def clock_step(self) -> bool:
        """The wall clock of one server is wrong by an hour (hazard 24)."""
        self._shift(one_of(self._random, (HOUR, -HOUR)), [self._some_server()])
        return True

    def clock_strobe(self) -> bool:
        """The wall clocks of some servers jump repeatedly."""
        victims = [server for server in self._fleet if self._random.random() < 0.5]
        for step in range(20):
            self._later(0.1 * step, self._shift, HOUR if step % 2 else -HOUR, victims)
        return True

    # ── targets and durations ──────────────────────────────────────────────────────────────────────

    def _some_group(self) -> list[Server]:
        return self._fleet.groups[one_of(self._random, sorted(self._fleet.groups))]

    def _some_server(self) -> Server | None:
        running = [server for server in self._fleet if server.running]
        return one_of(self._random, running) if running else None

    def _some_leader(self) -> Server | None:
        return self._status.leader(self._some_group()[0].gid)

    def _some_links(self) -> list[tuple[str, str]]:
        links = sorted(self._fleet.mesh.links)
        if self._random.random() < 0.3:
            return links
        target = one_of(self._random, [server.name for server in self._fleet])
        return [link for link in links if target in link]

    def _between_servers(self) -> list[tuple[str, str]]:
        return [link for link in sorted(self._fleet.mesh.links) if CLIENTS not in link]

    def _random_cut(self) -> LinkConditions:
        return one_of(self._random, (CUT, BLACK_HOLE, FROZEN))

    def _kill(self, *victims: Server | None) -> bool:
        found = [server for server in victims if server is not None and server.running]
        for server in found:
            server.end(signal.SIGKILL)
        return self._down("SIGKILL", found)

    def _terminate(self, victim: Server | None) -> bool:
        if victim is None or not victim.running or victim.paused:
            return False
        victim.end(signal.SIGTERM)
        return self._down("SIGTERM", [victim])

    def _down(self, how: str, victims: Sequence[Server]) -> bool:
        if not victims:
            return False
        self._record(how, *victims)
        together = self._random.random() < 0.5
        seconds = between(self._random, *DURATION_SECONDS)
        for server in victims:
            self._later(seconds if together else between(self._random, *DURATION_SECONDS), self._boot, server)
        return True

    def _boot(self, server: Server) -> None:
        if self._active and not server.running:
            self._record("start", server)
            self._fleet.spawn(server)

    def _pause(self, *victims: Server | None) -> bool:
        found = [server for server in victims if server is not None and server.running and not server.paused]
        # Log-uniform: short and long pauses are equally frequent.
        least, most = map(math.log, PAUSE_SECONDS)
        seconds = math.exp(between(self._random, least, most))
        for server in found:
            server.pause()
            self._later(seconds, server.resume)
        if found:
            self._record(f"SIGSTOP for {seconds:.1f} s", *found)
        return bool(found)

    def _set_conditions(self, conditions: Mapping[tuple[str, str], LinkConditions]) -> bool:
        """Start a network fault; ends the previous one."""
        self._network_fault += 1
        self._fleet.mesh.heal(self._faulty_links)
        self._faulty_links = list(conditions)
        self._fleet.mesh.set_conditions(conditions)
        kinds = sorted({str(each) for each in conditions.values()})
        self._record(f"{len(conditions)} links: {', '.join(kinds)}: {' '.join('>'.join(link) for link in conditions)}")
        self._undo_later(self._end_network_fault, self._network_fault)
        return bool(conditions)

    def _end_network_fault(self, number: int) -> None:
        if number == self._network_fault:
            self._fleet.mesh.heal(self._faulty_links)
            self._record("links are healthy")

    def _disk_fault(self, fault: str, text: str) -> Server | None:
        victim = self._some_leader() if self._random.random() < 0.5 else self._some_server()
        if victim is None or not victim.running:
            return None
        self._record(f"disk: {fault} {text}", victim)
        victim.inject_fault(fault, text)
        self._undo_later(victim.clear_faults, fault)
        return victim

    def _shift(self, seconds: float, victims: Sequence[Server | None]) -> None:
        for server in victims:
            if server is not None and server.running:
                server.inject_fault("clock", str(seconds))
                self._undo_later(server.clear_faults, "clock")

    def _undo_later(self, undo: Callable[..., None], *arguments: object) -> None:
        self._later(between(self._random, *DURATION_SECONDS), undo, *arguments)

    def _later(self, seconds: float, do: Callable[..., None], *arguments: object) -> None:
        def due() -> None:
            self._timers.discard(timer)
            do(*arguments)

        timer = self._reactor.callLater(seconds, due)
        self._timers.add(timer)

    def _record(self, what: str, *servers: Server) -> None:
        self.events.append((self._reactor.seconds(), " ".join([what, *(server.name for server in servers)])))
