"""A cluster without processes, on which the rules of placement are tried: the real state machine of the controllers,
and of each group only its record of members."""

import time
from collections import Counter

from msgspec.structs import replace

from twisted_kv.operations.placement import rules
from twisted_kv.operations.placement.effects import effect_of
from twisted_kv.operations.placement.layout import (
    IDLE_ACTIONS,
    MEMBER_ACTIONS,
    Action,
    Demand,
    HostState,
    HostTimings,
    HostUsage,
    Layout,
    ObservedGroup,
    PlacementStep,
    Timing,
)
from twisted_kv.operations.placement.occupancy import Occupancy
from twisted_kv.operations.placement.room import GroupRoom
from twisted_kv.operations.placement.survival import find_stop_obstacle
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, ChangeHosts, CreateCluster
from twisted_kv.state_machine.hosts import HostAddress, HostRow, HostsChange
from twisted_kv.state_machine.members import GroupMember, ServerProgress, formed_members, report_of

ROOM = 10**12
FAST = Timing(0.001, 0.002, 0.001)


class ModelCluster:
    """Servers start, copy their data and are deleted when ``tick`` is called.

    Attributes:
        silent, lost: names of the hosts that do not answer, and of those that are replaced because of that.
        faulty: names of the hosts on which every server that votes ends again and again.
        late: names of the hosts whose followers and learners answer, but do not catch up.
        syncs, distances: name of a host → the timing of its disk, and that of its links, unless they are fast.
        maintained, failed_to_lead: names of hosts.
        programs, level: name of a host → what it runs, if that is known; and the feature level of all groups.
        broken_links: pairs of names. A member does not answer a leader at the other end.
        chosen: gid → how long ago an administrator has chosen its leader.
        copies: the most voters that all groups have had, or the lowest number of replicas since then.
        sizes, room: gid → bytes, and name of a host → its free bytes.
        capacities, needs: gid → the data that its memory can hold, and shard → the size of its data.
        memory, demand: the memory that each host's members share, and the measured load.
    """

    def __init__(self, shards=32, zone="", places=1, **settings):
        self.machine = ControllerMachine()
        self.machine.apply(0, CONTROLLER_COMMANDS.encode(CreateCluster("c", shards, 100)))
        self.members, self.leaders, self.applied = {}, {}, {}
        self.listening, self.caught_up = set(), set()
        self.silent, self.lost, self.failed = set(), set(), set()
        self.applying, self.failing, self.faulty = set(), set(), set()
        self.programs, self.level = {}, 0
        self.late, self.maintained, self.failed_to_lead, self.broken_links = set(), set(), set(), set()
        self.syncs, self.distances, self.chosen = {}, {}, {}
        self.sizes, self.room = {}, {}
        self.capacities, self.needs = {}, {}
        self.loads, self.pinned = (), frozenset()
        self.memory, self.demand = ROOM, Demand()
        self.taken = Counter()
        self.copies = 0
        self.seconds_in_rules = 0.0
        self.set(**settings)
        first = self.add_host(zone, places)
        self.commit(self.rows[first].with_server(0, 1, "raft", founds=True))
        self.tick()

    @property
    def rows(self):
        return self.machine.hosts.hosts

    @property
    def configuration(self):
        return self.machine.history[-1]

    def commit(self, *rows, header=None, change=None, dropped=()):
        hosts = HostsChange(header or self.machine.hosts.header, rows, dropped)
        outcome = self.machine.apply(0, CONTROLLER_COMMANDS.encode(ChangeHosts(hosts, self.configuration.num, change)))
        assert outcome == Done(True), outcome

    def set(self, **settings):
        header = self.machine.hosts.header
        self.commit(header=replace(header, settings=replace(header.settings, **settings)))
        self.copies = min(self.copies, settings.get("replicas", self.copies))

    def add_host(self, zone="", places=1):
        name = f"h{len(self.rows) + 1:04d}"
        self.commit(HostRow(name, "", HostAddress("tcp", name, 7000), zone, places))
        return name

    def remove_host(self, *names):
        """Let hosts leave. Return the obstacle, if there is one."""
        obstacle = rules.find_obstacle(self.layout(), names)
        if not obstacle:
            self.commit(*[replace(self.rows[name], state="leaving") for name in names])
        return obstacle

    def lose(self, name):
        self.silent.add(name)
        self.lost.add(name)

    def bring_back(self, name):
        self.silent.discard(name)
        self.lost.discard(name)

    def hosts_of(self, gid):
        """Return the names of the hosts of a group's voters."""
        return sorted(voter.endpoint.split(":")[1] for voter in self.members[gid].voters)

    def leader_host(self, gid):
        return self.members[gid].endpoints[self.leaders[gid]].split(":")[1]

    def node_on(self, gid, name):
        return next(server.node for server in self.rows[name].servers if server.gid == gid)

    def counts(self):
        """Return name → number of members of groups, of the hosts that answer and stay."""
        rows = [row for row in self.rows.values() if row.state == "active" and row.id not in self.silent]
        return {row.id: sum(server.gid > 0 for server in row.servers) for row in rows}

    # ── what hosts and groups do ───────────────────────────────────────────────────────────────────

    def tick(self):
        for row in [row for row in self.rows.values() if row.id not in self.silent]:
            for server in row.needed_servers:
                self.listening.add(server.id)
                if server.stage == "founds" and server.gid not in self.members:
                    endpoints = {1: row.address.endpoint(server.slot)}
                    self.members[server.gid] = formed_members({1: "x"}, endpoints, f"identity {server.gid}")
            if len(row.needed_servers) < len(row.servers):
                self.listening -= {server.id for server in row.servers if server.stage == "deletes"}
                self.commit(replace(row, servers=tuple(row.needed_servers)))
        for gid, members in self.members.items():
            self.caught_up |= {(gid, node) for node in members.endpoints}
            self.applied[gid] = self.configuration.num
            self.failing |= {(gid, each.node) for each in members.voters if each.endpoint.split(":")[1] in self.faulty}

    def observe(self, gid):
        members = self.members.get(gid)
        if members is None:
            return None
        up = [n for n, at in members.endpoints.items() if at.split(":")[1] not in self.silent]
        up = [node for node in up if (gid, node) not in self.failed]
        voting = [node for node in up if node in members.incarnations]
        needed = 1 if members.replicas == 2 == len(members.voters) else len(members.voters) // 2 + 1
        if len(voting) < needed:
            return None
        if self.leaders.get(gid) not in voting:
            self.leaders[gid] = voting[0]
        leader = self.leader_host(gid)
        up = [node for node in up if {leader, members.endpoints[node].split(":")[1]} not in self.broken_links]
        progress = [
            ServerProgress(
                node,
                node in up,
                int(at.split(":")[1] in self.late) if node in up and (gid, node) in self.caught_up else None,
                is_late=at.split(":")[1] in self.late,
                is_applying=at.split(":")[1] in self.applying,
            )
            for node, at in members.endpoints.items()
            if node != self.leaders[gid]
        ]
        report = replace(report_of(members, self.leaders[gid], tuple(progress)), chosen_seconds=self.chosen.get(gid))
        report = replace(report, level=self.level)
        needs = {shard: need for shard, need in self.needs.items() if self.configuration.shards[shard] == gid}
        room = GroupRoom(self.capacities.get(gid, 0), needs)
        return ObservedGroup(report, self.applied.get(gid, 0) if gid else 0, False, self.sizes.get(gid, 0), room)

    def timings(self, name):
        others = self.rows if self.syncs or self.distances else ()
        trips = {other: max(self.distances.get(name, FAST), self.distances.get(other, FAST)) for other in others}
        return HostTimings(self.syncs.get(name, FAST), trips)

    def layout(self):
        hosts = [
            HostState(
                row,
                row.id not in self.silent,
                row.id in self.lost,
                self.room.get(row.id, ROOM),
                ROOM,
                {server.id for server in row.servers if server.id in self.listening},
                None if row.id in self.silent else self.timings(row.id),
                3600.0 * (row.id in self.maintained),
                row.id in self.failed_to_lead,
                self.programs.get(row.id),
                None if row.id in self.silent else HostUsage(self.memory),
            )
            for row in self.rows.values()
        ]
        gids = {
            *self.configuration.groups,
            *[server.gid for row in self.rows.values() for server in row.needed_servers],
        }
        groups = {gid: state for gid in gids if (state := self.observe(gid))}
        known = self.machine.ever_joined, self.failed, self.loads, self.pinned, self.broken_links
        header = self.machine.hosts.header
        return Layout(header, hosts, groups, self.configuration, *known, failing=self.failing, demand=self.demand)

    # ── steps ──────────────────────────────────────────────────────────────────────────────────────

    def take(self, step: PlacementStep, layout: Layout):
        """Execute a step, and check that it is safe."""
        self.taken[step.action] += 1
        before = layout.groups.get(step.gid)
        if step.action in MEMBER_ACTIONS:
            promised = self.may_stop(layout)
            self._change_members(step, layout.header.settings.replicas)
            # A leader on a late host is a copy only as long as it leads.
            if promised and not (self.late and step.action is Action.LEAD):
                assert promised <= self.may_stop(self.layout()), f"{step.text}: a host in maintenance may not stop"
            self._check_failures_survived(step, before, layout)
            return
        self._check_table_step(step, layout)
        hosts, change = effect_of(step, layout)
        self.commit(*hosts.rows, header=hosts.header, change=change, dropped=hosts.dropped)
        for row in hosts.rows:
            gids = [server.gid for server in row.servers]
            assert len(gids) == len({*gids}), f"two servers of a group on {row.id}"

    def may_stop(self, layout):
        """Return the hosts in maintenance, if all of them may stop."""
        hosts = [host for host in layout.hosts if host.maintenance_seconds]
        return set() if any(find_stop_obstacle(Occupancy(layout), host) for host in hosts) else {*self.maintained}

    def _change_members(self, step, replicas):
        members = self.members[step.gid]
        if step.action is Action.ADD:
            assert (step.gid, step.node) in self.listening and not members.learners
            members = members.with_learner(GroupMember(step.node, "x", step.endpoints[0]))
        elif step.action is Action.PROMOTE:
            assert (step.gid, step.node) in self.caught_up, "a server votes before it has the data"
            assert step.host not in self.late, "a server votes before it has caught up"
            listed = self.configuration.groups.get(step.gid, step.endpoints)
            assert step.endpoints[0] in listed, "clients could not find the new voter"
            members = members.with_voter(step.node)
        elif step.action is Action.REMOVE:
            members = members.without(step.node)
        elif step.action is Action.LEAD:
            assert step.node in self.observe(step.gid).copies, "the new leader has not caught up"
            self.leaders[step.gid] = step.node
            self.chosen.pop(step.gid, None)
        else:
            members = members.with_replicas(replicas)
        self.members[step.gid] = members

    def _check_failures_survived(self, step, before, layout):
        after = self.observe(step.gid)
        assert after is not None, f"{step.text}: the group has no majority"
        active = [row for row in self.rows.values() if row.state == "active" and (row.places or not step.gid)]
        replicas = layout.header.settings.replicas
        asked_for = min(len(active), replicas if step.gid else max(3, replicas | 1))
        # Only the administrator lowers it, by asking for fewer replicas or hosts.
        allowed = min(before.failures_survived, (asked_for - 1) // 2)
        # A leader on a late host is a copy only as long as it leads.
        is_comparable = step.action not in (Action.SET_REPLICAS, Action.LEAD)
        # A server that keeps ending is no reliable copy. If only its own host can have a successor, it may go first.
        if step.action is Action.REMOVE and (step.gid, step.node) in self.failing:
            self.failing = self.failing - {(step.gid, step.node)}
            voters = {voter.endpoint.split(":")[1] for voter in before.members.voters}
            if len(voters) <= asked_for and {row.id for row in active} <= voters | self.silent:
                assert len(after.copies) == len(after.members.voters) >= 2, f"{step.text}: too few copies are left"
                return
        if is_comparable and (before.members.replicas != 2 or len(after.members.voters) == 2):
            assert after.failures_survived >= allowed, f"{step.text}: the group survives fewer failures"
        if step.action is Action.REMOVE and step.node in before.answering & before.members.incarnations.keys():
            copies = len(before.copies - {step.node})
            least = max(asked_for, min(replicas, len(before.members.voters)))
            assert copies >= least, f"{step.text}: too few copies are left"

    def _check_table_step(self, step, layout):
        if step.action is Action.DELETE:
            assert self.members[step.gid].find(step.node) is None, "a member is deleted"
        elif step.action is Action.DISSOLVE and step.gid in self.machine.ever_joined:
            newest = self.configuration
            assert step.gid not in newest.groups and all(self.applied[gid] == newest.num for gid in newest.groups)
        elif step.action is Action.FOUND:
            assert step.gid not in self.members, "a gid is founded twice"
        elif step.action is Action.ASSIGN:
            assert self.room.get(step.host, ROOM) > self.sizes.get(step.gid, 0), "the data does not fit"
            assert self.rows[step.host].state == "active" and step.host not in self.silent
        elif step.action is Action.JOIN:
            places = sum(row.state == "active" and row.places > 0 for row in self.rows.values())
            for gid in step.numbers:
                assert len(self.members[gid].voters) == min(places, layout.header.settings.replicas)

    def _check_copies(self, layout, steps):
        """Only the setting lowers the number of copies. A dead voter may be gone before its successor votes."""
        voters = [len(self.members[gid].voters) for gid in self.configuration.groups if gid in self.members]
        copies = min(layout.header.settings.replicas, *voters or [0])
        if all(step.action is Action.NOTE for step in steps) and not self.is_manual:
            assert copies >= self.copies, f"at rest with {copies} of {self.copies} copies"
        self.copies = max(self.copies, copies)

    @property
    def is_manual(self):
        return any("manual" in each.identity for each in self.members.values())

    def steps(self):
        layout, begun = self.layout(), time.process_time()
        found = [*rules.steps(layout)]
        self.seconds_in_rules += time.process_time() - begun
        self._check_copies(layout, found)
        return layout, found

    def advance(self, choose=lambda steps: steps[0]):
        """Take a step, or else let time pass. Return False if the cluster is at rest."""
        for _ in range(2):
            layout, found = self.steps()
            if possible := [step for step in found if step.action not in IDLE_ACTIONS]:
                self.take(choose(possible), layout)
                return True
            self.tick()
        return False

    def settle(self, steps_max=1000):
        """Take steps until the cluster is at rest. Return what is still waited for or blocked."""
        for _ in range(steps_max):
            if not self.advance():
                return self.steps()[1]
        raise AssertionError(f"no rest after {steps_max} steps: {self.steps()[1]}")
