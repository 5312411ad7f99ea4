"""Network faults: partitions, slow and unreliable links, and withheld messages.

Only one of them is active at a time. A new fault ends the previous one.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from twisted_kv.simulation.checkers.core_kinds import MESSAGE_PURPOSES
from twisted_kv.simulation.nemesis.fault_base import Faults, TargetCluster
from twisted_kv.simulation.nemesis.fault_sequences import SEQUENCE_SECONDS, request_snapshot_of_later_term
from twisted_kv.simulation.nemesis.plans import STORM, WITHHOLDING, Plan
from twisted_kv.simulation.world.links import UNRELIABLE, Conditions
from twisted_kv.simulation.world.name_resolver import LookupFault
from twisted_kv.simulation.world.world import World, between, one_of, shuffled
from twisted_kv.transport.peer_messages import STEP

_WITHHELD_PURPOSES: Final = tuple(what for what in MESSAGE_PURPOSES if what != "heartbeats")
"""The message purposes that the ``withhold`` fault chooses from."""


class NetworkFaults(Faults):
    """Faults of the network."""

    def __init__(self, world: World, cluster: TargetCluster, plan: Plan) -> None:
        super().__init__(world, cluster, plan)
        self._network_fault = 0
        self._former_leaders: dict[int, set[str]] = {}
        self._waits_for_same_leader = False
        """Whether withheld messages wait until the same member leads again, instead of until any election."""

    def halves(self) -> None:
        """Divide all servers into two random sides."""
        sides: tuple[list[str], list[str]] = ([], [])
        for name in self._all_members():
            sides[self._random.getrandbits(1)].append(name)
        self._start_network_fault()
        self._cluster.hub.partition(*sides)

    def heal_one_by_one(self) -> None:
        """Divide all servers into two sides, and restore the links one after another."""
        self.halves()
        latest = self._plan.lasting_seconds[1]
        for source, target in self._cluster.hub.cuts:
            number, delay = self._network_fault, between(self._random, 0.0, latest)
            self._world.clock.callLater(delay, self._restore_link, number, source, target)

    def isolate_leader(self) -> None:
        """Cut off a leader from all servers. Clients still reach it."""
        name = self._choose_leader()
        if name is not None:
            self._start_network_fault()
            self._cluster.hub.partition([name], [other for other in self._all_members() if other != name])

    def _cut_off(self, member: str) -> None:
        """Cut off a member from its own group only."""
        self._start_network_fault()
        group = self._cluster.groups[self._gid_of(member)]
        self._cluster.hub.partition([member], [other for other in group if other != member])

    def one_way(self) -> None:
        """Cut random links in one direction."""
        self._start_network_fault()
        for source in self._all_members():
            for target in self._all_members():
                if source != target and self._random.random() < 0.15:
                    self._cluster.hub.cut(source, target)

    def minority(self) -> None:
        """Cut off a minority of a group from the rest of it. Other groups reach both sides."""
        members = shuffled(self._random, self._cluster.groups[self._choose_gid()])
        count = max(1, (len(members) - 1) // 2)
        self._start_network_fault()
        self._cluster.hub.partition(members[:count], members[count:])

    def bridge(self) -> None:
        """Divide all servers into two halves, with one server that can reach both."""
        order = shuffled(self._random, self._all_members())
        middle = len(order) // 2
        self._start_network_fault()
        self._cluster.hub.bridge(order[:middle], order[middle:], order[middle])

    def ring(self) -> None:
        """Connect each member of a group only to its two neighbors. In a group of three, cut one link instead."""
        members = shuffled(self._random, self._cluster.groups[self._choose_gid()])
        self._start_network_fault()
        if len(members) > 3:
            self._cluster.hub.ring(members)
        else:
            self._cluster.hub.bridge(members[:1], members[1:], members[-1])

    def cut_off_controllers(self) -> None:
        """Cut some groups off from the controllers, so that they get no new configurations. Clients are unaffected."""
        groups = {gid: members for gid, members in self._cluster.groups.items() if gid}
        isolated = [name for members in groups.values() if self._random.random() < 0.7 for name in members]
        self._start_network_fault()
        self._cluster.hub.partition(isolated, self._cluster.groups[0])

    def separate_groups(self) -> None:
        """Cut all links between different groups."""
        self._start_network_fault()
        self._cluster.hub.partition(*(members for gid, members in self._cluster.groups.items() if gid))

    def snapshot_of_later_term(self) -> float:
        """Make a member request a snapshot, and miss the elections that happen before it arrives (fault_sequences.py).

        Returns:
            the duration in seconds, in which no other fault may begin.
        """
        members = list(self._cluster.groups[self._choose_gid()])
        leader = self._leader_of(members[0])
        if leader is None or len(members) < 3:
            return 0.0
        members.remove(leader)
        outdated = members.pop(int(self._random.random() * len(members)))
        self._start_network_fault(SEQUENCE_SECONDS)
        number = self._network_fault
        request_snapshot_of_later_term(
            self._world, self._cluster, leader, outdated, members, lambda: number == self._network_fault
        )
        self._world.clock.callLater(SEQUENCE_SECONDS, self._repair_disks, outdated)
        return SEQUENCE_SECONDS

    def name_lookup_faults(self) -> None:
        """Make name lookups for a few hosts hang or fail at some servers. Existing connections stay open."""
        members = self._all_members()
        clients = [name for name in members if self._random.random() < 0.5]
        names = [one_of(self._random, members) for _ in range(3)]
        fault: LookupFault = "hangs" if self._random.random() < 0.7 else "fails"
        self._start_network_fault()
        self._cluster.hub.names = {(asker, name): fault for asker in [*clients, names[0]] for name in names}

    def slow_link(self) -> None:
        """Delay everything that is sent to one server."""
        target = one_of(self._random, self._all_members())
        slow = Conditions(request_seconds=(0.1, 0.6), reply_seconds=(0.1, 0.6))
        self._start_network_fault()
        for source in self._all_members():
            self._cluster.hub.set_conditions(source, target, slow)

    def unreliable(self) -> None:
        """Lose one message in ten (``UNRELIABLE``)."""
        self._start_network_fault()
        self._cluster.hub.conditions = UNRELIABLE

    def storm(self) -> None:
        """Lose, duplicate, delay and withhold messages."""
        self._start_network_fault()
        self._cluster.hub.conditions = STORM

    def withhold(self) -> None:
        """Withhold the messages with one purpose (such as votes), from one server or from all.

        Most of them are also delivered immediately, so the withheld copy later arrives as a duplicate.
        """
        self._withhold(one_of(self._random, _WITHHELD_PURPOSES))

    def withhold_votes(self) -> None:
        """Withhold votes, and kill a leader to cause an election."""
        self._withhold(one_of(self._random, ("promises given", "promises")))
        self._kill(self._choose_leader())

    def withhold_heartbeats(self) -> None:
        """Withhold heartbeats, their answers, or both."""
        beats, answers = "heartbeats", "heartbeats answered"
        self._withhold(*one_of(self._random, ((beats,), (answers,), (beats, answers))))

    def withhold_acks(self) -> None:
        """Withhold a follower's acknowledgments, so that its leader offers a snapshot although its log is complete."""
        leader = self._choose_leader()
        others = [] if leader is None else self._cluster.groups[self._gid_of(leader)]
        source = [name for name in others if name != leader]
        if source:
            self._start_network_fault()
            silent = one_of(self._random, source)
            self._cluster.hub.must_withhold = lambda sender, body: (
                sender == silent and self._contains(sender, body, ("entries taken",))
            )

    def on_elected(self) -> None:
        """Handle an election: in half of the cases, withheld messages are delivered now."""
        if self._random.random() < 0.5 and not self._waits_for_same_leader:
            self._release_withheld(None)

    def _on_leader(self, member: str) -> None:
        gid = self._gid_of(member)
        have_led = self._former_leaders.setdefault(gid, set())
        if self._waits_for_same_leader and member in have_led:
            self._release_withheld(lambda source: source in self._cluster.groups[gid])
        have_led.add(member)

    def _release_withheld(self, of: Callable[[str], bool] | None) -> None:
        twice = self._random.random() < 0.3
        release = partial(self._cluster.hub.release_withheld, of, twice=twice, elected=True)
        self._world.clock.callLater(between(self._random, 0.0, 0.3), release)

    def _withhold(self, *kinds: str) -> None:
        source = one_of(self._random, self._all_members()) if self._random.random() < 0.5 else ""
        probability = self._random.random()

        def withheld(sender: str, body: bytes) -> bool:
            if source not in ("", sender):
                return False
            return self._contains(sender, body, kinds) and self._random.random() < probability

        self._start_network_fault()
        self._cluster.hub.conditions = WITHHOLDING
        self._cluster.hub.must_withhold = withheld

    def _contains(self, sender: str, body: bytes, kinds: Sequence[str]) -> bool:
        """Return whether a network message contains a consensus message with one of the purposes in ``kinds``."""
        if sender not in self._all_members():
            return False
        kind = self._cluster.kind_of(sender)
        types = tuple(sort for what in kinds for sort in kind.messages[what])
        return any(isinstance(message, types) for message in kind.codec.decode(STEP.decode(body).body))

    def _start_network_fault(self, seconds: float | None = None) -> None:
        """End the previous network fault, and end the new one after ``seconds`` or the plan's duration."""
        self._network_fault += 1
        self._heal()
        self._cluster.hub.conditions = self._plan.conditions
        duration = between(self._random, *self._plan.lasting_seconds) if seconds is None else seconds
        self._world.clock.callLater(duration, self._end_network_fault, self._network_fault)

    def _end_network_fault(self, number: int) -> None:
        if number == self._network_fault:
            self._heal()
            self._cluster.hub.conditions = self._plan.conditions

    def _heal(self) -> None:
        self._cluster.hub.heal()
        self._cluster.hub.must_withhold = _withhold_nothing

    def _restore_link(self, number: int, source: str, target: str) -> None:
        if number == self._network_fault:
            self._cluster.hub.restore_link(source, target)


def _withhold_nothing(source: str, body: bytes) -> bool:
    """Withhold no message."""
    return False
