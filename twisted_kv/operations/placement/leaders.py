"""Chooses the voter that should lead a group, by the administrator's settings, the links and the speed of the hosts.

Each voter has *handicaps*: reasons not to make it the leader, in a fixed order of importance. Leadership moves to a
voter with less serious handicaps, and is spread evenly among equals. Hosts are compared only with each other, so
nothing moves if all are slow. A leader is judged by the last few seconds and a successor by the last few minutes, so
leadership does not return to a host that is intermittently slow.

Each host measures its disk and its round trips once a second. A leader that has been slow for ten seconds gives up the
lead, and its host gets leaders again when it has been fast for two minutes. A leader chosen with ``member lead`` stays
for an hour, except on a host in maintenance; after a minute, a slow disk, a broken link and ``--no-leaders`` also
override the choice.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property
from typing import Final, NamedTuple

from twisted_kv.operations.placement.layout import Action, PlacementStep, Timing, group_text
from twisted_kv.operations.placement.occupancy import Occupancy, Placed, strain

SLOW_FACTOR: Final = 2.0
SLOW_MARGIN_SECONDS: Final = 0.02
"""A host is slow if it needs more than SLOW_FACTOR times as long as another one, plus this margin."""
CHOICE_FIRM_SECONDS: Final = 60.0
"""For this long after an administrator has chosen a leader, only maintenance moves it."""
CHOICE_SECONDS: Final = 3600.0
"""For this long, a chosen leader is not moved because of its zone, its distance or its host's leader count."""


class Handicaps(NamedTuple):
    """The reasons against making a voter the leader, most important first. REASONS describes them."""

    maintenance: bool
    kept_off: bool
    broken_link: bool
    slow_disk: bool
    other_zone: bool
    slow: bool


REASONS: Final = (
    "is in maintenance",
    "is to have no leaders",
    "does not reach all members",
    "has a slow disk",
    "is not in the zone for leaders",
    "is far from the other voters",
)


def move_leaders(occupancy: Occupancy, gids: Collection[int]) -> Iterator[PlacementStep]:
    """Yield a leadership transfer for each group in ``gids`` where a voter has lesser handicaps than the leader."""
    for gid in gids:
        if gid in occupancy.layout.handing_over:
            yield PlacementStep(Action.WAIT, f"{group_text(gid)} hands over its leadership", gid)
            continue
        voters = Voters(occupancy, gid)
        present = voters.handicaps(voters.leader)[: voters.count_binding()]
        if not any(present):
            continue
        counts = _count_leaders(occupancy, occupancy.layout.groups)
        ranked = [(voters.handicaps(each), _strain(counts, each, 1), each.server.node) for each in voters.successors()]
        best = min(ranked, default=None)
        if best is not None and best[0][: len(present)] < present:
            reason = next(text for text, own, other in zip(REASONS, present, best[0], strict=False) if own != other)
            yield _handover(voters.placed[best[2]], f"{voters.leader.host.name} {reason}")


def spread_leaders(occupancy: Occupancy, gids: Collection[int]) -> PlacementStep | None:
    """Return the leadership transfer that best evens out the hosts' leader counts, or None if none helps."""
    counts, best, best_gain = _count_leaders(occupancy, gids), None, 0.0
    for gid in gids:
        voters = Voters(occupancy, gid)
        leader = voters.leader
        for other in voters.successors() if voters.count_binding() == len(REASONS) else ():
            gain = _strain(counts, leader, 0) - _strain(counts, other, 1)
            if gain > best_gain and voters.handicaps(other) <= voters.handicaps(leader):
                best, best_gain = _handover(other, f"{leader.host.name} leads more than its share"), gain
    return best


def _count_leaders(occupancy: Occupancy, gids: Collection[int]) -> Counter[str]:
    groups = occupancy.layout.groups
    leaders = [occupancy.servers.get(gid, {}).get(groups[gid].members.leader) for gid in gids if gid]
    return Counter([leader.host.row.id for leader in leaders if leader is not None])


def _strain(counts: Mapping[str, int], placed: Placed, added: int) -> float:
    return strain(counts[placed.host.row.id] + added, placed.host.row.places)


def _handover(to: Placed, reason: str) -> PlacementStep:
    return PlacementStep(Action.LEAD, f"let {to.text} lead, because {reason}", *to.server.id, to.host.row.id)


class Voters:
    """The voters of a group that has a leader, and all of whose members run on hosts.

    Attributes:
        placed: the leader and the voters that respond to it, by node.
    """

    def __init__(self, occupancy: Occupancy, gid: int) -> None:
        self._occupancy = occupancy
        self._state = state = occupancy.layout.groups[gid]
        self._servers = servers = occupancy.servers[gid]
        self.placed = {node: servers[node] for node in sorted(state.answering & state.members.incarnations.keys())}
        self.leader = servers[state.members.leader]

    def successors(self) -> list[Placed]:
        """Return the voters that could take over the lead now."""
        applying = {each.node for each in self._state.members.progress if each.is_applying}
        others = [self.placed[node] for node in sorted(self._state.copies - applying - {self.leader.server.node})]
        ready = [each for each in others if each.host.answers and not each.host.has_failed_to_lead]
        return [each for each in ready if not self._occupancy.objection(each)]

    def count_binding(self) -> int:
        """Return how many of the most important handicaps currently override an administrator's choice of leader."""
        seconds = self._state.members.chosen_seconds
        if seconds is None or seconds >= CHOICE_SECONDS:
            return len(REASONS)
        return Handicaps._fields.index("kept_off" if seconds < CHOICE_FIRM_SECONDS else "other_zone")

    def handicaps(self, voter: Placed) -> Handicaps:
        """Return the handicaps of the leader, or of a successor."""
        row, layout, remembers = voter.host.row, self._occupancy.layout, voter is not self.leader
        zone = layout.header.settings.leader_zone
        is_slow = self._is_slower(voter, self.commit_timing, remembers)
        return Handicaps(
            voter.host.maintenance_seconds > 0,
            bool(row.no_leaders),
            any(layout.is_cut(voter.host, self._servers[node].host) for node in self._state.members.endpoints),
            is_slow and self._is_slower(voter, _sync_timing, remembers),
            bool(zone) and row.zone != zone,
            is_slow,
        )

    def has_slow_disk(self, voter: Placed) -> bool:
        """Return whether a voter's disk is currently much slower than another voter's."""
        return self._is_slower(voter, _sync_timing, False)

    def is_far(self, voter: Placed) -> bool:
        """Return whether a voter currently takes much longer to reach a majority than another voter does."""
        return self._is_slower(voter, self.reach_timing, False)

    def reach_timing(self, voter: Placed) -> Timing:
        """Return the round trip from a voter to a majority."""
        return self._of_majority([_round_trip(voter, other) for other in self._others(voter)])

    def commit_timing(self, voter: Placed) -> Timing:
        """Return how long a commit would take if this voter led. A leader syncs in parallel with its followers."""
        trips = [(_round_trip(voter, other), _sync_timing(other)) for other in self._others(voter)]
        majority = self._of_majority([Timing(*map(sum, zip(*trip, strict=True))) for trip in trips])
        return Timing(*map(max, _sync_timing(voter), majority, strict=False))

    @cached_property
    def _followers_needed(self) -> int:
        return len(self._state.members.voters) // 2

    def _others(self, voter: Placed) -> list[Placed]:
        return [other for other in self.placed.values() if other is not voter]

    def _of_majority(self, timings: list[Timing]) -> Timing:
        """Return the timing of the slowest follower in the fastest majority."""
        if not 0 < self._followers_needed <= len(timings):
            return Timing()
        return Timing(*[sorted(each)[self._followers_needed - 1] for each in zip(*timings, strict=True)])

    def _is_slower(self, voter: Placed, timing_of: Callable[[Placed], Timing], remembers: bool) -> bool:
        """Return whether a voter is much slower than another. With ``remembers``, recent slowness also counts."""
        own = timing_of(voter)
        if own.peak <= SLOW_MARGIN_SECONDS:
            return False
        others = [timing_of(other) for other in self._others(voter) if other.host.timings is not None]
        return any(_exceeds(own.low, other.high) or (remembers and _exceeds(own.peak, other.peak)) for other in others)


def _exceeds(seconds: float, other_seconds: float) -> bool:
    return seconds > SLOW_FACTOR * other_seconds + SLOW_MARGIN_SECONDS


def _sync_timing(voter: Placed) -> Timing:
    return Timing() if voter.host.timings is None else voter.host.timings.sync


def _round_trip(voter: Placed, other: Placed) -> Timing:
    return Timing() if voter.host.timings is None else voter.host.timings.round_trips.get(other.host.row.id, Timing())
