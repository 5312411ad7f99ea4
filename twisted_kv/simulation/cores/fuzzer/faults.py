"""Injects random faults into a cluster of cores, in phases that last several turns each.

Each phase draws conditions for the network, clocks, disks, crashes and clients. Conditions that have found errors
before are more probable: crashes at steps of a save or an election, messages that are withheld until another leader is
elected, and leaders that are isolated with uncommitted entries. Some phases run a script instead (scripted_faults.py).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from twisted_kv.consensus.types import NOBODY, AnswerLate, PeerUnreachable, Role, TransferLeadership
from twisted_kv.simulation.cores.fuzzer.cluster import CoreCluster, CoreMember
from twisted_kv.simulation.cores.fuzzer.scripted_faults import SCRIPTED_FAULTS, ScriptedFault
from twisted_kv.simulation.nemesis.crash_points import ELECTION_POINTS, LOG_POINTS
from twisted_kv.simulation.world.world import between, chance, one_of, shuffled, weighted

PHASE_TURNS: Final = (8, 20, 40, 80)
CHECKPOINT_POINTS: Final = tuple(
    f"{when} {what}" for what in ("checkpoint", "trim", "install", "reset") for when in ("before", "after")
)
LINK_FAULTS: Final[Mapping[str, float]] = {
    "all links": 4.0,
    "leader isolated": 2.0,
    "one isolated": 2.0,
    "halves": 1.0,
    "leader receives nothing": 1.0,
    "leader sends nothing": 1.0,
    "bridge": 1.0,
    "random links": 1.5,
    "each leader isolated": 5.0,
}
CLOCK_FAULTS: Final[Mapping[str, float]] = {
    "equal": 4.0,
    "uneven": 2.0,
    "slow leader": 1.0,
    "one paused": 2.0,
    "one fast": 1.0,
}
DISK_FAULTS: Final[Mapping[str, float]] = {
    "fast": 3.0,
    "slow": 3.0,
    "uneven": 2.0,
    "slow leader": 1.0,
    "leader hangs": 1.0,
    "one full": 1.0,
}
CRASH_FAULTS: Final[Mapping[str, float]] = {"none": 3.0, "any": 2.0, "leaders": 2.0, "crash points": 5.0, "all": 0.5}
FAULT_KINDS: Final = (
    "loss",
    "delays",
    "withheld",
    "links",
    "clocks",
    "disks",
    "crashes",
    "scripts",
    "transfers",
    "fetches",
    "copies",  # no longer in use; without it, all runs would draw other random numbers
)
"""Kinds of faults, of which each run leaves out some."""
SCRIPT_WEIGHTS: Final[Mapping[str, float]] = {
    "none": 4.0,
    "slow isolated leader": 3.0,
    "one follower ahead": 1.5,
    "transfer without votes": 1.5,
    "leader saves slowly": 1.5,
}


class RandomFaults:
    """Injects the faults of one run.

    Attributes:
        count: number of faults so far.
    """

    def __init__(self, cluster: CoreCluster) -> None:
        self._cluster = cluster
        self._random = cluster.world.random_for("perils")
        self._phase_end = 0
        self._script: ScriptedFault | None = None
        self._elections_seen = 0
        self._isolate_leader_after = 0
        self._isolated_election = 0
        self._kill_rate = 0.0
        self._kill_targets = "any"
        self._replay_rate = 0.0
        self._transfer_rate = 0.0
        self._wipes_disks = chance(self._random, 0.3)
        self._restores_copies = not self._wipes_disks and chance(self._random, 0.3)
        # Each run leaves out some kinds of faults, so that the others occur more often (swarm testing).
        self._left_out_kinds = {kind for kind in FAULT_KINDS if chance(self._random, 0.4)}
        self._last_roles: dict[int, tuple[int, Role]] = {}
        self.count = 0

    def resume(self) -> None:
        """Begin a new phase in the next turn."""
        self._phase_end = 0

    def turn(self) -> None:
        """Inject the faults of one turn."""
        cluster = self._cluster
        if cluster.turn >= self._phase_end:
            self._begin_phase()
        elections = len(cluster.elections)
        if elections > self._elections_seen:
            self._elections_seen = elections
            if chance(self._random, 0.7):
                cluster.network.release_withheld()
        self._replay_messages()
        if self._script is not None:
            if not self._script.turn():
                self._script = None
                self._end_faults()
            return
        if self._isolate_leader_after:
            self._isolate_new_leader()
        if chance(self._random, self._kill_rate):
            self._kill()
        if chance(self._random, self._transfer_rate):
            for leader in cluster.leaders:
                to = one_of(self._random, (NOBODY, *sorted(cluster.voters)))
                leader.step(TransferLeadership(to))
        if chance(self._random, 0.1):
            self._report_cut_links()

    # ── phases ─────────────────────────────────────────────────────────────────────────────────────

    def _begin_phase(self) -> None:
        cluster, random, network = self._cluster, self._random, self._cluster.network
        self._phase_end = cluster.turn + one_of(random, PHASE_TURNS)
        self._script = None
        self._end_faults()
        network.loss = self._draw("loss", (0.0, 0.0, 0.0, 0.05, 0.3))
        network.duplicate = self._draw("loss", (0.0, 0.0, 0.2, 0.5))
        network.delays = self._draw("delays", ((0,), (0,), (0, 0, 1), (0, 1, 3), (0, 0, 0, 12)))
        network.withheld_kinds = self._draw_withheld_kinds()
        network.leak_share = one_of(random, (0.0, 0.0, 0.3, 0.9))
        self._replay_rate = self._draw("withheld", (0.0, 0.3, 1.0))
        self._transfer_rate = self._draw("transfers", (0.0, 0.0, 0.0, 0.08))
        cluster.load.commands = one_of(random, (0.1, 0.4, 1.0, 3.0))
        cluster.load.reads = one_of(random, (0.0, 0.5, 0.5, 2.0))
        cluster.snapshot_delays = self._draw("fetches", ((0, 1), (0, 3, 8), (10, 40)))
        cluster.snapshot_loss = self._draw("fetches", (0.0, 0.0, 0.4, 1.0))
        cluster.restart_delays = one_of(random, ((1,), (1, 3, 10), (5, 30)))
        every = one_of(random, (0, 1, 1, 3, 10))
        for member in cluster.members:
            member.checkpoint_interval = one_of(random, (every, every, every, 0))
        names = [
            self._cut_links(self._draw_weighted("links", LINK_FAULTS)),
            self._set_clocks(self._draw_weighted("clocks", CLOCK_FAULTS)),
            self._set_disks(self._draw_weighted("disks", DISK_FAULTS)),
            self._set_crashes(self._draw_weighted("crashes", CRASH_FAULTS)),
            self._begin_script(self._draw_weighted("scripts", SCRIPT_WEIGHTS)),
        ]
        withheld = ",".join([kind.__name__ for kind in network.withheld_kinds])
        cluster.world.trace.record_notable(
            "run", ", ".join(names), loss=network.loss, withheld=withheld, until=self._phase_end
        )

    def _draw[T](self, kind: str, choices: Sequence[T]) -> T:
        """Draw one of the choices, or return the first (no fault) if this run excludes this kind of fault."""
        drawn = one_of(self._random, choices)
        return choices[0] if kind in self._left_out_kinds else drawn

    def _draw_weighted(self, kind: str, weights: Mapping[str, float]) -> str:
        drawn = weighted(self._random, weights)
        return next(iter(weights)) if kind in self._left_out_kinds else drawn

    def _end_faults(self) -> None:
        network = self._cluster.network
        network.cut = set()
        if network.withheld_from:
            network.withheld_from = {}
            if chance(self._random, 0.5):
                network.release_withheld()
            else:
                network.drop_withheld()
        for member in self._cluster.members:
            member.ticks_per_turn, member.is_paused, member.full = 1.0, False, False
        self._isolate_leader_after = 0

    def _draw_withheld_kinds(self) -> Sequence[type]:
        random, cluster = self._random, self._cluster
        if "withheld" in self._left_out_kinds or chance(random, 0.5):
            return ()
        kinds = cluster.network.kinds_sent(one_of(random, sorted(cluster.voters)))
        if chance(random, 0.5):
            return tuple(shuffled(random, list(kinds))[: one_of(random, (1, 1, 2, 3))])
        return (weighted(random, _rarity_weights(kinds)),) if kinds else ()

    def _cut_links(self, name: str) -> str:
        numbers = sorted(self._cluster.voters)
        random = self._random
        node = one_of(random, numbers)
        leader = self._leader_or_any().number
        match name:
            case "leader isolated":
                self._isolate([leader])
            case "one isolated":
                self._isolate([node])
            case "halves":
                self._isolate(shuffled(random, numbers)[: len(numbers) // 2])
            case "leader receives nothing":
                self._cluster.network.cut = {(number, leader) for number in numbers}
            case "leader sends nothing":
                self._cluster.network.cut = {(leader, number) for number in numbers}
            case "bridge":
                others = shuffled(random, [number for number in numbers if number != node])
                self._cut_between(others[: len(others) // 2], others[len(others) // 2 :])
            case "random links":
                links = [(here, there) for here in numbers for there in numbers if here != there]
                self._cluster.network.cut = {link for link in links if chance(random, 0.3)}
            case "each leader isolated":
                self._isolate_leader_after = one_of(random, (1, 2, 4, 10))
                self._isolated_election = 0
            case _:
                assert name == "all links", name
        self.count += name != "all links"
        return name

    def _set_clocks(self, name: str) -> str:
        random, members = self._random, self._cluster.members
        match name:
            case "uneven":
                for member in members:
                    member.ticks_per_turn = between(random, 0.5, 1.5)
            case "slow leader":
                self._leader_or_any().ticks_per_turn = 0.2
            case "one paused":
                one_of(random, [member for member in members if member.up] or members).is_paused = True
            case "one fast":
                one_of(random, members).ticks_per_turn = 3.0
            case _:
                assert name == "equal", name
        self.count += name != "equal"
        return f"clocks {name}"

    def _set_disks(self, name: str) -> str:
        cluster, random = self._cluster, self._random
        cluster.save_delays, cluster.save_delays_of = (0,), {}
        match name:
            case "slow":
                cluster.save_delays = one_of(random, ((0, 1), (0, 2, 5)))
            case "uneven":
                cluster.save_delays_of = {
                    number: one_of(random, ((0,), (1, 2), (3, 8))) for number in sorted(cluster.voters)
                }
            case "slow leader":
                cluster.save_delays_of = {self._leader_or_any().number: (2, 6)}
            case "leader hangs":
                cluster.save_delays_of = {
                    self._leader_or_any().number: (0, 0, 3 * cluster.setting.settings.election_ticks)
                }
            case "one full":
                one_of(random, cluster.members).full = True
            case _:
                assert name == "fast", name
        self.count += name != "fast"
        return f"saves {name}"

    def _set_crashes(self, name: str) -> str:
        cluster, random = self._cluster, self._random
        cluster.crash_points, self._kill_rate = {}, 0.0
        match name:
            case "any" | "leaders":
                self._kill_rate, self._kill_targets = one_of(random, (0.02, 0.1)), name
            case "crash points":
                groups_of_points = (ELECTION_POINTS, LOG_POINTS, LOG_POINTS, CHECKPOINT_POINTS)
                points = shuffled(random, one_of(random, groups_of_points))[: one_of(random, (1, 2, 3))]
                probability = one_of(random, (0.03, 0.1, 0.3))
                cluster.crash_points = dict.fromkeys(points, probability)
            case "all":
                for member in cluster.members:
                    cluster.kill(member, chance(random, 0.5))
            case _:
                assert name == "none", name
        self.count += name != "none"
        if self._wipes_disks and chance(random, 0.15):
            self._wipe()
        if self._restores_copies:
            self._copy_or_restore()
        return f"crashes {name}"

    def _begin_script(self, name: str) -> str:
        cluster = self._cluster
        if name == "none" or not cluster.leaders:
            return "no script"
        self.count += 1
        self._isolate_leader_after = 0
        self._script = SCRIPTED_FAULTS[name](cluster, cluster.leaders[0])
        return name

    # ── crashes ────────────────────────────────────────────────────────────────────────────────────

    def _kill(self) -> None:
        up = [member for member in self._cluster.members if member.up]
        leaders = self._cluster.leaders if self._kill_targets == "leaders" else up
        if leaders:
            self._cluster.kill(one_of(self._random, leaders), chance(self._random, 0.5))
            self.count += 1

    def _wipe(self) -> None:
        """Wipe a member's disk if a majority keeps theirs, preferring the follower with the longest log."""
        cluster = self._cluster
        if cluster.can_wipe:
            candidates = [member for member in cluster.members if member.number not in cluster.wiped]
            ahead = sorted(candidates, key=lambda member: (member.is_leader, -member.log.disk.last))
            cluster.wipe(ahead[0] if chance(self._random, 0.6) else one_of(self._random, candidates))
            self.count += 1

    def _copy_or_restore(self) -> None:
        """Copy the directories of some members, or restore an older copy."""
        cluster = self._cluster
        for member in cluster.members:
            if chance(self._random, 0.3):
                member.copy_directory()
            elif chance(self._random, 0.3) and cluster.can_restore_copy(member):
                cluster.restore_copy(member)
                self.count += 1
                return

    # ── links ──────────────────────────────────────────────────────────────────────────────────────

    def _leader_or_any(self) -> CoreMember:
        leaders = self._cluster.leaders
        return leaders[0] if leaders else one_of(self._random, self._cluster.members)

    def _isolate(self, nodes: Sequence[int]) -> None:
        self._cut_between(nodes, [number for number in sorted(self._cluster.voters) if number not in nodes])

    def _cut_between(self, nodes: Sequence[int], others: Sequence[int]) -> None:
        self._cluster.network.cut = {link for one in nodes for other in others for link in ((one, other), (other, one))}

    def _isolate_new_leader(self) -> None:
        """Isolate or kill each new leader after some turns, and reconnect the previous one."""
        cluster = self._cluster
        if not cluster.elections or cluster.elections[-1] == self._isolated_election:
            return
        if cluster.turn < cluster.elections[-1] + self._isolate_leader_after or not cluster.leaders:
            return
        self._isolated_election = cluster.elections[-1]
        leader = cluster.leaders[0]
        if chance(self._random, 0.3):
            cluster.kill(leader, chance(self._random, 0.5))
            cluster.network.cut = set()
        else:
            followers = [member.number for member in cluster.members if member is not leader and member.up]
            minority = shuffled(self._random, followers)[
                : one_of(self._random, (0, 0, (len(cluster.members) - 1) // 2 - 1))
            ]
            self._isolate([leader.number, *minority])
            # With small entries, each command makes its log longer than the other members' logs.
            for _ in range(one_of(self._random, (0, 3, 10))):
                leader.propose(b"tail")
            cluster.process_readys(leader)
        self.count += 1

    def _report_cut_links(self) -> None:
        for sender, receiver in sorted(self._cluster.network.cut):
            member = self._cluster.members[sender - 1]
            if member.up and not member.is_paused and chance(self._random, 0.3):
                member.step(one_of(self._random, (PeerUnreachable(receiver), PeerUnreachable(receiver), AnswerLate())))

    # ── replayed messages ──────────────────────────────────────────────────────────────────────────

    def _replay_messages(self) -> None:
        """Deliver old messages of one kind to candidates and leaders."""
        for member in self._cluster.members:
            if not member.up or member.is_paused:
                continue
            role, term = member.soft_state.role, member.soft_state.term
            if role not in (Role.CANDIDATE, Role.LEADER):
                continue
            is_new = self._last_roles.get(member.number) != (term, role)
            self._last_roles[member.number] = term, role
            if chance(self._random, self._replay_rate if is_new else self._replay_rate * 0.1):
                kinds = self._cluster.network.kinds_sent(member.number)
                if kinds:
                    drawn = role is Role.CANDIDATE or chance(self._random, 0.3)
                    kind = (
                        weighted(self._random, _rarity_weights(kinds)) if drawn else one_of(self._random, list(kinds))
                    )
                    self._cluster.network.replay(member.number, _is_kind(kind))


def _rarity_weights(kinds: Mapping[type, int]) -> Mapping[type, float]:
    """Return weights that prefer rare kinds of messages."""
    return {kind: 1 / count for kind, count in kinds.items()}


def _is_kind(kind: type) -> Callable[[Any], bool]:
    return lambda message: isinstance(message, kind)
