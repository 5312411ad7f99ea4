"""The placement rules: a pure function from a layout to the steps that may be taken next.

Every step follows from the layout alone, so a new controller leader continues where the previous one stopped. The rules
have two levels. Each group first gets its voters, independently of the others (``_Repair``), and a leader without
handicaps (placement/leaders). Only when all groups are complete is the cluster improved, one change at a time
(``_Improvement``).

A server moves in five steps: ASSIGN, ADD, PROMOTE, REMOVE and DELETE. READDRESS updates the group's addresses in the
configuration. Nothing records which voter the new one replaces: a group with too many voters gives up its worst one.

A host's number of replica slots (``places``) is only a target, so a repair may exceed it. Otherwise a cluster that uses
all its slots could never heal. A rebalancing step must lower a sum of squares, so the steps terminate. The rules look
one move ahead, so with very unequal hosts they can stop short of the best arrangement.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace

import msgspec

from twisted_kv.common.memory.group_room import find_overflow
from twisted_kv.operations.placement.balance import find_imbalance
from twisted_kv.operations.placement.growth import find_growth
from twisted_kv.operations.placement.layout import (
    IDLE_ACTIONS,
    Action,
    HostState,
    Layout,
    ObservedGroup,
    PlacementStep,
    group_text,
)
from twisted_kv.operations.placement.leaders import move_leaders, spread_leaders
from twisted_kv.operations.placement.occupancy import UNUSED_GID, Occupancy, Placed, zone_of
from twisted_kv.operations.placement.room import RECEIVING_SHARE, find_relief
from twisted_kv.operations.placement.survival import respect_maintenance
from twisted_kv.state_machine.controller.config_changes import lost_configurations_text
from twisted_kv.state_machine.controller.rebalance import rebalance
from twisted_kv.state_machine.hosts import UsedSlots
from twisted_kv.state_machine.members import CONTROLLERS, PAIR


def steps(layout: Layout) -> Iterator[PlacementStep]:
    """Yield the steps that may be taken next, most urgent first, including WAIT steps for work in progress.

    Any one of them may be executed. The others are outdated afterwards.
    """
    if stop := _reason_to_stop(layout):
        yield stop
        return
    occupancy = Occupancy(layout)
    repairs = [*_retirements(layout)]
    found = (_Repair(occupancy, gid).step() for gid in occupancy.gids)
    repairs += [respect_maintenance(occupancy, step) for step in found if step]
    # A waiting group may be held up by a leader that cannot reach a member, so its leader can still be moved.
    changing = {step.gid for step in repairs if step.action not in IDLE_ACTIONS}
    led = [gid for gid in occupancy.gids if gid in layout.groups and not occupancy.is_manual(gid)]
    repairs += move_leaders(occupancy, [gid for gid in led if gid not in changing])
    yield from repairs
    silent = [host.name for host in occupancy.active if not (host.answers or host.is_lost)]
    if silent:
        yield PlacementStep(Action.WAIT, f"no report from {', '.join(silent)}")
    elif maintained := [host.name for host in occupancy.active if host.maintenance_seconds]:
        yield PlacementStep(
            Action.NOTE, f"the cluster is not rebalanced during the maintenance of {', '.join(maintained)}"
        )
    elif not repairs:
        yield from _Improvement(occupancy).steps()


def is_majority_silent(hosts: Sequence[HostState]) -> bool:
    """Return whether at least half of the hosts are unresponsive, which suggests a network failure.

    Leaving hosts do not count, and neither do unresponsive hosts that are in maintenance or whose servers were
    replaced.
    """
    excused = {host.row.id for host in hosts if host.row.servers and not host.row.needed_servers and not host.answers}
    excused |= {host.row.id for host in hosts if host.maintenance_seconds and not host.answers}
    counted = [host for host in hosts if host.row.state == "active" and host.row.id not in excused]
    return 2 * sum(not host.answers for host in counted) >= len(counted) > 0


def _reason_to_stop(layout: Layout) -> PlacementStep | None:
    if is_majority_silent(layout.hosts):
        silent = ", ".join([host.name for host in layout.hosts if host.row.state == "active" and not host.answers])
        advice = "if some are permanently lost, remove them with twisted-kv host remove"
        return PlacementStep(
            Action.WAIT, f"no server is replaced while at least half of the hosts are unresponsive ({silent}); {advice}"
        )
    for gid, state in layout.groups.items():
        if state.configuration > layout.configuration.num:
            return PlacementStep(Action.BLOCKED, lost_configurations_text(gid, state.configuration))
    return None


def _retirements(layout: Layout) -> Iterator[PlacementStep]:
    for host in layout.hosts:
        if host.row.state == "leaving" and not host.row.needed_servers:
            yield PlacementStep(
                Action.RETIRE, f"remove {host.name}, which has handed over its servers", host=host.row.id
            )


def find_obstacle(layout: Layout, ids: Collection[str]) -> str:
    """Return why some server would have nowhere to go if these hosts left together, or "" if all can move."""
    hosts = [
        host._replace(row=msgspec.structs.replace(host.row, state="leaving")) if host.row.id in ids else host
        for host in layout.hosts
    ]
    after = Occupancy(replace(layout, hosts=hosts))
    if not after.active:
        return "it is the last host" if len(ids) == 1 else "no host would remain"
    # A host that is already leaving may need to move its servers to one of the hosts in ``ids``.
    earlier = [host for host in layout.hosts if host.row.state == "leaving"]
    if _find_homeless(Occupancy(layout), earlier):
        earlier = []
    return _find_homeless(after, [*earlier, *[host for host in hosts if host.row.id in ids]])


def _find_homeless(occupancy: Occupancy, leaving: Sequence[HostState]) -> str:
    layout, others = occupancy.layout, occupancy.active
    room = {host.row.id: host.room_bytes for host in others}
    for server in [server for host in leaving for server in host.row.needed_servers]:
        gid, state = server.gid, layout.groups.get(server.gid)
        if state is not None and state.members.find(server.node) is None:
            continue
        if occupancy.is_manual(gid):
            return f"{group_text(gid)} has members that run on no host: move {server.name} with twisted-kv member"
        # Other hosts of the group may be leaving too, and need a free host each.
        staying = {each.host.row.id for each in occupancy.needed(gid).values()} & room.keys()
        missing = min(layout.header.settings.replicas, len(occupancy.needed(gid))) - len(staying)
        able = [host for host in others if host.row.id not in staying and not occupancy.is_too_old(host, gid)]
        if missing <= 0 or (gid == CONTROLLERS and len(able) >= missing):
            continue
        free = [host for host in able if host.answers and host.row.places]
        if len(free) < missing:
            if outdated := occupancy.outdated_text(gid):
                return f"no other host could take {server.name}, because {outdated}: upgrade it first"
            left = len(staying) + len(free)
            fewer = f", or accept fewer copies with twisted-kv host set --replicas {left}" if left else ""
            return f"no other host could take {server.name}: add a host first{fewer}"
        size_bytes, best = occupancy.size_bytes(gid), max(free, key=lambda host: room[host.row.id])
        if room[best.row.id] < size_bytes:
            return f"{server.name} fits on no other host: {occupancy.shortage(size_bytes, free)}; add a host first"
        room[best.row.id] -= size_bytes
    return ""


class _Repair:
    """Finds the next step that gives one group the right number of voters, all on suitable hosts."""

    def __init__(self, occupancy: Occupancy, gid: int) -> None:
        self._occupancy = occupancy
        self._layout = occupancy.layout
        self._gid = gid
        self._name = group_text(gid)
        self._servers = occupancy.servers[gid]

    def step(self) -> PlacementStep | None:
        """Return the next step of the group; None if it is complete."""
        if reason := self._reason_to_dissolve():
            return self._step(Action.DISSOLVE, f"delete the servers of {self._name}, which {reason}")
        state = self._layout.groups.get(self._gid)
        if state is None:
            return self._explain_missing_leader()
        step = self._remove_abandoned(state) or self._correct_endpoints(state) or self._delete_unused(state)
        if step or self._occupancy.is_manual(self._gid):
            return step
        return self._set_replicas(state) or self._admit(state) or self._shrink(state) or self._grow(state)

    def _step(self, action: Action, text: str, placed: Placed | None = None) -> PlacementStep:
        if placed is None:
            return PlacementStep(action, text, self._gid)
        return PlacementStep(action, text, self._gid, placed.server.node, placed.host.row.id, (placed.endpoint,))

    def _explain_missing_leader(self) -> PlacementStep:
        servers = self._occupancy.needed(self._gid).values()
        are_removed = self._gid in self._layout.configuration.groups and all(
            each.host.row.state == "leaving" and not each.host.answers for each in servers
        )
        lost = [each.host.name for each in servers if each.host.is_lost or are_removed]
        if 2 * len(lost) >= len(servers):
            way_out = "run twisted-kv recover on one of its hosts" if len(lost) < len(servers) else "restore a backup"
            if self._gid in self._layout.configuration.groups and len(lost) == len(servers):
                way_out += f". If it was new, twisted-kv leave {self._gid} cancels the moves to it"
            text = f"{self._name} has no majority without {', '.join(lost)}: start these hosts, or {way_out}"
            return self._step(Action.BLOCKED, text)
        founder = next((each for each in servers if each.server.stage == "founds"), None)
        return self._step(Action.WAIT, f"{founder.text} starts" if founder else f"no leader of {self._name} answers")

    def _remove_abandoned(self, state: ObservedGroup) -> PlacementStep | None:
        """Return a step that removes a learner whose server was deleted before its ADD took effect, or None.

        Such a learner would otherwise be mistaken for a manually added member.
        """
        for learner in state.members.learners:
            if learner.node in self._servers or learner.node in state.answering or learner.is_spare or learner.returns:
                continue
            for row in [host.row for host in self._layout.hosts]:
                if learner.endpoint in map(row.address.endpoint, range(1, row.places + len(row.servers) + 3)):
                    text = f"remove node {learner.node} of {self._name}, which {row.address.name} has deleted"
                    return PlacementStep(Action.REMOVE, text, self._gid, learner.node)
        return None

    def _reason_to_dissolve(self) -> str:
        """Return why the group can be deleted, or "" if it cannot.

        A group that is not in the configuration is empty once the configured groups have received all their shards.
        """
        gid, layout, occupancy = self._gid, self._layout, self._occupancy
        if gid == CONTROLLERS or gid in layout.configuration.groups or occupancy.is_manual(gid):
            return ""
        if not occupancy.is_settled:
            return ""
        if gid in layout.ever_joined:
            return "has left and handed over its shards" if layout.configuration.groups else ""
        is_broken = gid not in layout.groups and any(map(occupancy.is_down, occupancy.needed(gid).values()))
        return "has failed before it joined" if is_broken else ""

    def _correct_endpoints(self, state: ObservedGroup) -> PlacementStep | None:
        """Return a step that updates the group's endpoints in the configuration, or None if they are correct.

        Learners are listed too, because clients must be able to find one if it later becomes the leader.
        """
        configuration = self._layout.configuration
        entry = configuration.member(self._gid)
        entry = entry or next((each for each in configuration.former[::-1] if each.gid == self._gid), None)
        if entry is None:
            return None
        wanted = [self._servers[node].endpoint for node in state.members.endpoints if node in self._servers]
        manual = [at for node, at in state.members.endpoints.items() if node not in self._servers]
        # Clients may reach manually managed members through proxies. In that case, outdated entries cannot be
        # identified.
        wanted = [*dict.fromkeys([*(manual if {*manual} <= {*entry.endpoints} else entry.endpoints), *wanted])]
        if {*wanted} == {*entry.endpoints}:
            return None
        # No endpoint may be listed for two groups. So after hosts have exchanged their addresses, a group gives up its
        # old endpoints before it gets the new ones. If none would be left, the port of one of its hosts stands in.
        taken = {at: other.gid for other in configuration.members if other.gid != self._gid for at in other.endpoints}
        stand_in = self._servers[min(self._servers)].host.row.address.endpoint()
        free = [at for at in wanted if at not in taken] or [stand_in]
        if {*free} == {*entry.endpoints}:
            at = next(at for at in wanted if at in taken)
            return self._step(Action.WAIT, f"{self._name} needs {at}, which is still listed for group {taken[at]}")
        text = f"list the present servers of {self._name} in the configuration"
        return PlacementStep(Action.READDRESS, text, self._gid, endpoints=tuple(free))

    def _delete_unused(self, state: ObservedGroup) -> PlacementStep | None:
        """Return a step that deletes a server that is not a member and will never become one, or None.

        Either the server was removed from the group (node numbers are never reused), or it must not be added.
        """
        occupancy = self._occupancy
        for node, placed in occupancy.needed(self._gid).items():
            is_unwanted = node <= state.members.last_node or occupancy.objection(placed)
            if state.members.find(node) is None and (is_unwanted or occupancy.is_manual(self._gid)):
                return self._step(Action.DELETE, f"delete {placed.text}, which is not a member", placed)
        return None

    def _set_replicas(self, state: ObservedGroup) -> PlacementStep | None:
        """Return a step that turns pair mode on or off, or None. In pair mode, one of two voters may continue alone."""
        replicas = self._layout.header.settings.replicas
        if self._gid == CONTROLLERS or (replicas == PAIR) == (state.members.replicas == PAIR):
            return None
        # Outside pair mode, one of two voters is not a majority.
        if replicas != PAIR and state.members.incarnations.keys() != state.copies:
            return None
        return self._step(Action.SET_REPLICAS, f"set the number of replicas of {self._name} to {replicas}")

    def _admit(self, state: ObservedGroup) -> PlacementStep | None:
        """Return the next step towards making a new server a voter."""
        members, occupancy = state.members, self._occupancy
        for learner in members.learners:
            placed = self._servers[learner.node]
            if objection := occupancy.objection(placed):
                return self._step(Action.REMOVE, f"remove {placed.text}, because {objection}", placed)
            progress = next(each for each in members.progress if each.node == learner.node)
            if learner.returns or not progress.has_caught_up:
                return self._step(Action.WAIT, f"{placed.text} catches up: {progress.text}", placed)
            # Promoting the new server while a dead voter remains would enlarge the majority, so every live voter would
            # be needed.
            dead = [voter for voter in self._voters(state) if self._is_dead(state, voter)]
            if dead:
                return self._step(Action.REMOVE, f"remove {dead[0].text}, whose successor has caught up", dead[0])
            return self._step(Action.PROMOTE, f"let {placed.text} vote", placed)
        for node, placed in occupancy.needed(self._gid).items():
            if members.find(node) is None:
                if placed.server.id not in placed.host.listening:
                    return self._step(Action.WAIT, f"{placed.text} starts", placed)
                return self._step(Action.ADD, f"copy the data to {placed.text}", placed)
        return None

    def _shrink(self, state: ObservedGroup) -> PlacementStep | None:
        voters, wanted = self._voters(state), self._occupancy.voters_wanted(self._gid)
        if len(voters) <= wanted:
            return None
        worst = self._occupancy.worst(voters)
        if not self._is_dead(state, worst) and (waiting := self._wait_for_copies(state, worst)):
            return waiting
        return self._step(Action.REMOVE, f"remove {worst.text}, because the group has more than {wanted} voters", worst)

    def _grow(self, state: ObservedGroup) -> PlacementStep | None:
        occupancy, gid = self._occupancy, self._gid
        voters, wanted = self._voters(state), occupancy.voters_wanted(gid)
        staying = [voter for voter in voters if not occupancy.objection(voter)]
        if len(staying) >= wanted:
            return self._wait_for_copies(state)
        reason = occupancy.objection(occupancy.worst(voters)) or f"the group has {len(voters)} of {wanted} voters"
        zones = Counter(zone_of(voter.host) for voter in staying)
        if target := min(occupancy.targets(gid), key=lambda host: zones[zone_of(host)], default=None):
            if gid in self._layout.ever_joined and target.row.id in occupancy.receiving:
                return self._step(Action.WAIT, f"{self._name} waits until {target.name} has received another group")
            return _assignment(gid, target, reason)
        for voter in voters:
            # Its host is the only candidate for a replacement, and can run only one server of the group.
            can_return = voter.host.row.state == "active" and (voter.host.row.places or gid == CONTROLLERS)
            if self._is_dead(state, voter) and voter.host.answers and can_return:
                return self._step(Action.REMOVE, f"remove {voter.text}, which is silent, to start it anew", voter)
            # This server still votes and may have the right data, so all others, and at least two, must be caught up.
            has_copies = len(state.copies - {voter.server.node}) >= max(len(voters) - 1, PAIR)
            if can_return and has_copies and occupancy.is_only_one_failing(voter):
                return self._step(Action.REMOVE, f"remove {voter.text}, which keeps ending, to start it anew", voter)
        return self._explain_missing_host(reason)

    def _explain_missing_host(self, reason: str) -> PlacementStep:
        occupancy, need = self._occupancy, f"{self._name} needs another server, because {reason}"
        for placed in self._servers.values():
            if placed.server.stage == "deletes" and placed.host.answers and placed.host.row.state == "active":
                return self._step(Action.WAIT, f"{placed.text} is being deleted", placed)
        if candidates := [*occupancy.candidates(self._gid)]:
            shortage = occupancy.shortage(occupancy.size_bytes(self._gid), candidates)
            return self._step(Action.BLOCKED, f"{need}; {shortage}: make room, or add a host")
        if outdated := occupancy.outdated_text(self._gid):
            return self._step(Action.BLOCKED, f"{need}; {outdated}: upgrade it, or add a host")
        if self._gid != CONTROLLERS and any(not host.row.places for host in occupancy.active):
            advice = "add a host, give one more --servers, or lower --replicas"
            return self._step(Action.BLOCKED, f"{need}; no other host that answers has a place for it: {advice}")
        return self._step(Action.BLOCKED, f"{need}; every other host that answers has one already: add a host")

    def _wait_for_copies(self, state: ObservedGroup, leaving: Placed | None = None) -> PlacementStep | None:
        """Return a WAIT step unless all voters respond, and all except ``leaving`` have caught up."""
        for voter in self._voters(state):
            if voter.server.node not in state.answering:
                return self._step(Action.WAIT, f"{voter.text} does not answer its leader", voter)
            if voter.server.node not in state.copies and voter != leaving:
                return self._step(Action.WAIT, f"{voter.text} catches up", voter)
        return None

    def _voters(self, state: ObservedGroup) -> list[Placed]:
        return [self._servers[voter.node] for voter in state.members.voters]

    def _is_dead(self, state: ObservedGroup, placed: Placed) -> bool:
        """Return whether a server is really down. It may still respond to its group while its host seems lost."""
        return self._occupancy.is_down(placed) and placed.server.node not in state.answering


def _assignment(gid: int, target: HostState, reason: str) -> PlacementStep:
    text = f"give {target.name} {f'a server of group {gid}' if gid else 'a controller'}, because {reason}"
    return PlacementStep(Action.ASSIGN, text, gid, host=target.row.id)


class _Improvement:
    """Finds the next step of a cluster whose groups are all complete."""

    def __init__(self, occupancy: Occupancy) -> None:
        self._occupancy = occupancy
        self._layout = occupancy.layout
        self._hosts, self._copies = occupancy.hosts, occupancy.copies
        self._managed = [gid for gid in occupancy.gids if not occupancy.is_manual(gid)]
        self._joined, self._new = occupancy.joined, occupancy.new
        self._missing = occupancy.groups_wanted - len(self._joined) - len(self._new)

    def steps(self) -> Iterator[PlacementStep]:
        """Yield notes on the improvements that are not possible, followed by the first step that changes something."""
        if self._layout.configuration.groups and not self._occupancy.is_settled:
            yield PlacementStep(Action.WAIT, f"shards move, to reach configuration {self._layout.configuration.num}")
            return
        founding = self._add_group()
        # A group that fits into free slots needs no move. Otherwise servers are moved first, to free slots for it.
        fits = sum(self._occupancy.counts[host.row.id] < host.row.places for host in self._hosts) >= self._copies
        rules: Sequence[Callable[[], PlacementStep | None]] = (
            lambda: self._give_up_group() if self._missing < 0 else None,
            lambda: founding if fits else None,
            self._spread_servers,
            lambda: None if fits else founding,
            self._join,
            self._relieve,
            lambda: spread_leaders(self._occupancy, self._joined),
            self._spread_load,
        )
        for step in filter(None, (rule() for rule in rules)):
            yield step
            if step.action is not Action.NOTE:
                return

    # ── the number of groups ───────────────────────────────────────────────────────────────────────

    def _add_group(self) -> PlacementStep | None:
        """Return the step that founds a missing group, or the first group of a growth, or None."""
        occupancy, setting = self._occupancy, self._layout.header.settings.groups
        if self._missing > 0:
            return self._found(f"--groups is {setting}" if isinstance(setting, int) else "places are free")
        if (growth := find_growth(occupancy)) and growth.slots:
            reason = f"the cluster grows to {occupancy.groups_with(growth.slots)} groups: {growth.reason}"
            return self._found(reason)._replace(used_slots=UsedSlots(growth.slots, growth.reason))
        return None

    def _found(self, reason: str) -> PlacementStep:
        occupancy = self._occupancy
        hosts = [*occupancy.candidates(UNUSED_GID)]
        full = [host for host in hosts if not occupancy.has_room(host, occupancy.share_bytes)]
        if len(hosts) - len(full) < self._copies:
            lack = occupancy.outdated_text(UNUSED_GID) or "too few hosts answer"
            shortage = occupancy.shortage(occupancy.share_bytes, full) if full else lack
            action = Action.NOTE if self._joined or self._new else Action.BLOCKED
            return PlacementStep(action, f"the places allow another group, but for each of its servers {shortage}")
        host = next(host for host in hosts if host not in full)
        gid = 1 + max([self._layout.header.last_gid, *self._layout.ever_joined, *occupancy.servers])
        return PlacementStep(Action.FOUND, f"create group {gid} on {host.name}, because {reason}", gid, 1, host.row.id)

    def _give_up_group(self) -> PlacementStep:
        occupancy, gid = self._occupancy, (self._new or self._joined)[-1]
        reason = "there are more servers than places"
        if occupancy.groups_wanted < occupancy.groups_max:
            reason = f"--groups is {self._layout.header.settings.groups}"
        if self._new:
            return PlacementStep(Action.DISSOLVE, f"delete group {gid}, which has not joined, because {reason}", gid)
        each_bytes = occupancy.size_bytes(gid) // (len(self._layout.configuration.groups) - 1)
        for host in self._hosts:
            growing = [each for each in host.row.needed_servers if each.gid not in (CONTROLLERS, gid)]
            if each_bytes and growing and not occupancy.has_room(host, len(growing) * each_bytes):
                return PlacementStep(Action.NOTE, f"{reason}, but {host.name} lacks the room to merge groups")
        if overflow := self._overflow_with(self._layout.configuration.groups.keys() - {gid}):
            return PlacementStep(Action.NOTE, f"{reason}, but without group {gid}, {overflow}")
        return PlacementStep(Action.LEAVE, f"let group {gid} leave, because {reason}", gid)

    def _join(self) -> PlacementStep | None:
        names = f"group{'s' * (len(self._new) > 1)} {', '.join(map(str, self._new))}"
        if not self._new:
            return None
        if overflow := self._overflow_with([*self._layout.configuration.groups, *self._new]):
            return PlacementStep(Action.NOTE, f"{names} cannot join, because {overflow}: add memory, or delete keys")
        return PlacementStep(Action.JOIN, f"let {names} join", numbers=tuple(self._new))

    def _overflow_with(self, gids: Collection[int]) -> str:
        """Describe the group that would run out of memory if the shards were spread over ``gids``, or return ""."""
        owners, rooms = self._layout.configuration.shards, {gid: each.room for gid, each in self._layout.groups.items()}
        return find_overflow(owners, rebalance(owners, gids), rooms)

    def _relieve(self) -> PlacementStep | None:
        layout = self._layout
        found = find_relief({gid: layout.groups[gid].room for gid in self._joined}, layout.pinned)
        if found is None or not found.shards:
            return found and PlacementStep(Action.NOTE, found.text)
        if layout.header.settings.balance_seconds < 0:
            return PlacementStep(Action.NOTE, f"without --balance-after -1, the cluster would {found.text}")
        return PlacementStep(Action.EXCHANGE, found.text, found.destination, numbers=found.shards)

    # ── even shares ────────────────────────────────────────────────────────────────────────────────

    def _spread_servers(self) -> PlacementStep | None:
        """Return the step that best evens out the servers over zones and hosts, or None.

        The step adds a server to a group. The group then has too many voters, and removes its worst-placed one.
        """
        occupancy = self._occupancy
        best, best_gain = None, (0, 0.0)
        for gid in self._managed:
            hosts = [placed.host for placed in occupancy.needed(gid).values()]
            for target in occupancy.targets(gid):
                zones = Counter(map(zone_of, [*hosts, target]))
                crowding, strained = max((zones[zone_of(host)], occupancy.strain_of(gid, host)) for host in hosts)
                gain = crowding - zones[zone_of(target)], strained - occupancy.strain_of(gid, target, 1)
                if gain > best_gain:
                    reason = "the group has none in that zone" if gain[0] else "it has less than its share"
                    best, best_gain = _assignment(gid, target, reason), gain
        return best

    def _spread_load(self) -> PlacementStep | None:
        layout, occupancy = self._layout, self._occupancy
        owners, requests_min = layout.configuration.shards, layout.thresholds.requests_min
        found = find_imbalance(owners, layout.loads, layout.pinned, requests_min) if layout.loads else None
        if found is None or not found.shards:
            return found and PlacementStep(Action.NOTE, found.text)
        # Until the exchange is complete, each of the two groups has both shards.
        for shard, other in (found.shards, found.shards[::-1]):
            gid = layout.configuration.shards[other]
            if gid not in self._joined:
                return PlacementStep(Action.NOTE, f"twisted-kv balance would {found.text}")
            added = layout.loads[shard].size_bytes - layout.loads[other].size_bytes
            room = layout.groups[gid].room
            if added > 0 and (
                room.fill(int(added)) > RECEIVING_SHARE or room.fill(int(layout.loads[shard].size_bytes)) > 1
            ):
                return PlacementStep(Action.NOTE, f"group {gid} lacks the memory or disk space to {found.text}")
            for placed in occupancy.needed(gid).values():
                if not occupancy.has_room(placed.host, int(layout.loads[shard].size_bytes)):
                    return PlacementStep(Action.NOTE, f"{placed.host.name} lacks the room to {found.text}")
        return PlacementStep(Action.EXCHANGE, found.text, numbers=found.shards)
