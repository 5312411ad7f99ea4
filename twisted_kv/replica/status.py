"""The status of a member. Each of its components returns one with its own fields set, and the member combines them."""

# msgspec copies empty defaults, and ruff does not see that these classes are Structs.
# ruff: noqa: RUF012

from typing import Literal

from twisted_kv.common.status_fields import ServerFields
from twisted_kv.state_machine.status import MachineStatus
from twisted_kv.transport.protocol import QuotaFigures

GroupName = int | Literal["controller"]
"""A gid, or "controller" for the group of the controllers."""


class OldestLock(ServerFields):
    """The transaction lock that a leader has known for longest (replica/tasks/coordinator)."""

    shard: int = 0
    seconds: float = 0.0
    home: int = 0  # the transaction's coordinator shard
    home_gid: int = 0
    waits_for: str = ""  # "decision", or "home" if that group does not answer


class LearnerStatus(ServerFields):
    """A server that does not vote, as its leader sees it."""

    group: GroupName = 0  # added by the collector
    node: int = 0
    endpoint: str = ""
    answers: bool = False
    behind: int | None = None  # in entries; None while it copies the data or does not respond
    late: bool = False  # it is missing entries that were committed several seconds ago
    spare: bool = False
    returns: bool = False  # it is promoted automatically once it has caught up

    @property
    def is_ready_spare(self) -> bool:
        """Whether it is a spare that has caught up."""
        return self.spare and self.behind is not None and not self.late


class ReplicaStatus(MachineStatus):
    """The status fields that a member sets."""

    # The member and its log (replica/member, replica/running_member, replica/log/checkpoints)
    node: int = 0
    gid: int | None = None
    kind: str = ""
    role: str = ""  # "copy" for a learner
    term: int = 0
    leader: int | None = None  # 0: it knows no leader
    applied: int = 0  # the index of the last applied log entry
    commit: int | None = None  # the index of the last committed entry
    behind: int | None = None  # committed entries that it has not applied; None while it fetches the data
    late: bool = False  # it is missing entries that were committed several seconds ago
    lagging: list[int] = []  # only from a leader: the voters that do not answer it, or have not caught up
    last: int = 0  # the last index of its log; sent only without a leader
    missing: int = 0  # entries that the group has reported as committed, and its log lacks
    voter: bool = True
    spare: bool = False
    voters: int = 0
    replicas: int = 0
    learners: list[LearnerStatus] = []  # only from a leader; with the spares
    alone: bool = False  # it leads a group of two without the other server
    disk_full: bool = False
    disk_stalled: bool = False  # a write to its disk does not finish
    unchecked: bool = False  # it has started, and waits for the controllers
    checkpoints: int = 0  # since its start; the next two describe the last one
    checkpoint_rows: int = 0
    checkpoint_ms: float = 0.0
    fetched_bytes: int = 0  # received so far of the snapshot being fetched

    # Only groups (replica/tasks/group_tasks)
    oldest_lock: OldestLock | None = None  # only from a leader
    memory_limit: int = 0  # this and the next three are in bytes (replica/tasks/memory_watch)
    memory_capacity: int = 0  # the estimated size of the data that it can hold
    memory_need: int = 0  # the estimated size of its data
    memory_demanded: int = 0  # the size of the leader's data, if it stays out of its group for lack of memory
    full: bool = False  # the group refuses further data
    full_by_disk: bool = False  # the cause is disk space, not memory
    disk_spare: int | None = None  # bytes of disk space for new data; negative within the margin (memory/disk_space)
    throttled: dict[str, int] = {}  # the rate limit of each user who has recently had to wait, by name
    quotas: list[QuotaFigures] = []  # only from a leader
    waiting_for_memory: list[int] = []  # shards that this leader does not receive, because they do not fit
    waiting_for_disk: list[int] = []  # the same, if only disk space is missing
    other_group_joined: bool = False  # other servers have joined with its gid
    recovering: bool = False  # its group was recovered, and does not know the newest configuration yet
    cut_off: bool = False  # it leads, and reaches no controller
    contradicted: bool = False  # the controllers have a different configuration with the same number as its own
    gone: list[int] = []  # shards that it should receive, and their old owners no longer have
