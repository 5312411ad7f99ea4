"""A cluster of hosts without servers that records the faults of a nemesis."""

from types import SimpleNamespace

from twisted_kv.consensus.raft.messages import (
    MESSAGES,
    Append,
    AppendAck,
    Heartbeat,
    HeartbeatAck,
    PreVoteAnswer,
    SnapshotOffer,
    TimeoutNow,
    VoteAnswer,
    VoteRequest,
)
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.world.disk import NORMAL_SECONDS, SimulatedDisk
from twisted_kv.simulation.world.links import RELIABLE
from twisted_kv.simulation.world.network import Hub
from twisted_kv.state_machine.members import formed_members
from twisted_kv.transport.peer_messages import STEP, PeerStep


class FakeCluster:
    """Members of the controllers and of two groups, by name."""

    def __init__(self, world):
        self.world = world
        self.hub = Hub(world)
        self.groups = {0: ["c1", "c2", "c3"], 100: ["a1", "a2", "a3"], 101: ["b1", "b2", "b3"]}
        self.hosts, self._disks = {}, {}
        self.faults = []
        self.lost_disks = []
        self.capacities = {}
        self.self_changing, self.is_steady = set(), True
        self.on_crash_point = None
        self.replayed_commands = self
        for members in self.groups.values():
            for name in members:
                self.restart(name)

    @property
    def alive(self):
        return sorted(self.hosts)

    @property
    def dead(self):
        return sorted({name for members in self.groups.values() for name in members} - set(self.hosts))

    def kind_of(self, name):
        return RAFT

    def leader(self, gid):
        return self.groups[gid][0]

    def kill(self, name, torn=False):
        self.faults.append("power cut" if torn else "kill")
        self.hosts.pop(name).clock.stop()

    def terminate(self, name):
        self.kill(name)
        self.world.clock.callLater(0.2, lambda: name in self.hosts or self.restart(name))

    def node_of(self, name):
        return int(name[1:])

    def replica(self, name):
        return SimpleNamespace(is_leader=name[1] == "1", members=formed_members({1: "a", 2: "b"}, {}))

    def machine(self, name):
        return SimpleNamespace(shards_status=lambda: [{"phase": "handing", "taker": (101, 1, 2)}])

    def memory_need(self, name):
        return 1000

    def survives_loss(self, gid):
        return self.is_steady

    def without_disk(self, gid):
        return [name for name in self.groups[gid] if name in self.lost_disks]

    def wipe(self, name):
        self.faults.append(name)
        self.lost_disks.append(name)
        if name in self.hosts:
            self.kill(name)

    flip_bit = wipe

    def copy_directory(self, name):
        self.kill(name)

    def can_restore_copy(self, name):
        return name in self.hosts

    def restore_copy(self, name):
        self.faults.append("older directory")
        self.lost_disks.append(name)
        self.kill(name)

    def fail_power_at_start(self, name):
        self.faults.append("cut at start")

    def start_second_process(self, name):
        assert name in self.hosts
        self.faults.append("started twice")

    def replay(self, seconds):
        self.faults.append("replay_commands")

    def replay_altered(self):
        self.faults.append("replay_altered_commands")

    def stop(self):
        self.faults.append("silence")

    def jump_clock(self, name, seconds):
        self.faults.append("jump_clock")
        self.hosts[name].clock.jump(seconds)

    def change_addresses(self, gid):
        self.faults.append(f"moved {gid}")

    def start_rivals(self):
        self.faults.append("invaded")

    def restart(self, name):
        assert name not in self.hosts
        self.hosts[name] = host = self.world.host(name)
        self._disks[name] = [SimulatedDisk(host, self.world.random_for(name)) for _ in "ld"]

    def pause(self, name, frozen=False):
        self.faults.append("suspend" if frozen else "hold")
        self.hosts[name].clock.pause(frozen)

    def resume(self, name):
        self.hosts[name].clock.resume()

    def is_paused(self, name):
        return self.hosts[name].clock.is_paused

    def disks(self, name):
        return self._disks[name]

    def is_healthy(self):
        disks = [disk for name in self.alive for disk in self.disks(name)]
        return (
            not self.dead
            and not self.capacities
            and not any(self.is_paused(name) for name in self.alive)
            and all(disk.seconds == NORMAL_SECONDS and not disk.full and not disk.stalled for disk in disks)
            and all(disk.fails_before == disk.fails_after == 0 for disk in disks)
            and not any(disk.trap_before or disk.trap_after for disk in disks)
            and not any(self.hub.is_cut(a, b) for a in self.alive for b in self.alive)
            and self.hub.conditions == RELIABLE
            and all(self.hub.link(a, b) == RELIABLE for a in self.alive for b in self.alive)
            and not self.withholds_messages()
            and not self.hub.names
        )

    def withholds_messages(self):
        body = MESSAGES.encode(tuple(ONE_OF_EACH))
        step = STEP.encode(PeerStep(100, 1, 0, "", 2, body))
        return any(self.hub.must_withhold(name, step) for name in self.alive for _ in range(200))


ONE_OF_EACH = (
    PreVoteAnswer(1, 2, 3, 4, True),
    VoteRequest(1, 2, 3, 4, 3, False),
    VoteAnswer(1, 2, 3, True),
    Append(1, 2, 3, 4, 3, 0, ()),
    AppendAck(1, 2, 3, 4),
    Heartbeat(1, 2, 3, 0, 0),
    HeartbeatAck(1, 2, 3, 0),
    SnapshotOffer(1, 2, 3, 4, 3),
    TimeoutNow(1, 2, 3),
)
