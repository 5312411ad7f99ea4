"""Sequences of faults for situations that single faults reach only once in thousands of runs.

Each step is a fault that ``Nemesis.calm`` can undo.
"""

from collections.abc import Callable, Sequence
from typing import Final

from twisted_kv.simulation.nemesis.fault_base import TargetCluster
from twisted_kv.simulation.world.disk import SimulatedDisk
from twisted_kv.simulation.world.world import World

ISOLATED_SECONDS: Final = 0.7
"""How long a follower is isolated, so that it falls behind a short log."""
REQUEST_SECONDS: Final = 0.3
LEADER_CHANGE_SECONDS: Final = 1.5
"""The time allowed for a leader to transfer leadership, restart as a follower and write a checkpoint."""
SNAPSHOT_SECONDS: Final = 0.5
SEQUENCE_SECONDS: Final = ISOLATED_SECONDS + REQUEST_SECONDS + LEADER_CHANGE_SECONDS + SNAPSHOT_SECONDS
"""Duration of the whole sequence, until the snapshot has arrived."""


def fail_once(disk: SimulatedDisk, which: str) -> None:
    """Make only the disk's next operation fail.

    Args:
        which: "fails_before" or "fails_after", for failing before or after the work is done.
    """

    def end_fault() -> None:
        setattr(disk, which, 0.0)

    def begin_fault() -> None:
        setattr(disk, which, 1.0)
        disk.trap_after = end_fault

    disk.trap_before = begin_fault


def request_snapshot_of_later_term(
    world: World, cluster: TargetCluster, leader: str, behind: str, others: Sequence[str], is_valid: Callable[[], bool]
) -> None:
    """Make a member request a snapshot, and receive one from a later term than it has seen.

    The member is cut off until the log no longer has the entries it needs. Then it reaches only its leader, whose
    snapshot it cannot install while its disk hangs. Meanwhile the leader is stopped, hands over, and returns as a
    follower. It sends nothing to the member and gets no vote requests from it, because the answer would contain the
    later term.

    Args:
        behind: the member that requests the snapshot.
        others: all members except ``leader`` and ``behind``.
        is_valid: called before each step; it returns False if another fault has begun.
    """
    hub = cluster.hub
    hub.partition([behind], [leader, *others])

    def meet_the_leader() -> None:
        cluster.disks(behind)[1].stalled = True
        hub.restore_link(behind, leader)
        hub.restore_link(leader, behind)
        later(REQUEST_SECONDS, stop_the_leader)

    def stop_the_leader() -> None:
        cluster.terminate(leader)
        hub.cut(behind, leader)
        later(LEADER_CHANGE_SECONDS, fetch)

    def fetch() -> None:
        hub.restore_link(behind, leader)
        cluster.disks(behind)[1].resume()

    def later(seconds: float, step: Callable[[], None]) -> None:
        def continue_if_valid() -> None:
            if is_valid() and {leader, behind} <= set(cluster.alive):
                step()

        world.clock.callLater(seconds, continue_if_valid)

    later(ISOLATED_SECONDS, meet_the_leader)
