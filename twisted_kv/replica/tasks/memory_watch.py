"""Compares a group's data size with its capacity, and logs a command when the group becomes full or has room again.

Only the leader decides. The state machine then rejects the same writes on all members (state_machine/keys/growth). See
docs/operate/memory.md.

The leader compares the capacity that a majority of the members has with an estimate based on key and byte counts. The
resident size is unsuitable, because Python keeps freed memory, so the group would stay full after a deletion.

A group is also full while no majority has disk space to spare (common/memory/disk_space).
"""

from collections.abc import Callable
from math import ceil
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.constants import KIB, MIB, TICK_SECONDS
from twisted_kv.common.memory.disk_space import MEASURE_BYTES
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.consensus.types import Entry, NotLeader
from twisted_kv.errors import DISK_LIMIT_BYTES, Overloaded
from twisted_kv.replica.group_memory import UNLIMITED, Capacity
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetFull
from twisted_kv.state_machine.feature_level import SAFE_DEFAULTS_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.quota_meters import KEY_BYTES, total_size
from twisted_kv.state_machine.shards.memory_need import memory_need
from twisted_kv.state_machine.shards.migration import Pulling

_log: Final = Logger(__name__)
CHECK_SECONDS: Final = 0.5
CHECKS_PER_CAPACITY: Final = 1024
"""A member also checks each time it has applied commands that total its capacity divided by this."""
RESERVE_DIVISOR: Final = 16
"""In a full group, locks and queues can grow by the capacity divided by this."""
CACHE_MARGIN_DIVISOR: Final = 16
"""Caches are evicted to keep the capacity divided by this free, so that they shrink before the group is full."""
CACHE_DISK_SHARE: Final = 0.4
"""Caches may use this share of the disk space that the other data leaves. Compaction needs the rest."""
DISK_KEY_BYTES: Final = 32
"""The disk space that a key needs besides its name and value."""
DISK_OVERHEAD_MAX: Final = 1.5
"""The other data is assumed to occupy the rest of the data file, but at most this multiple of its own size."""
RECLAIM_SECONDS: Final = 10.0
"""Caches shrink further each time a group has lacked disk space for this long."""
REPORTED_SHARDS_MAX: Final = 256
LOG_SECONDS: Final = 60.0
"""A group at its limit can become full several times a second. The warning is logged at most this often."""

Copy = tuple[int, int]
"""Identifies a shard copy by its shard and configuration number."""


class MemoryWatch:
    """Monitors one member's memory and disk space. It does nothing if the server has no memory limit.

    Args:
        evict: called on the leader with the number of bytes that the caches should free.
    """

    def __init__(
        self, parts: MemberParts, replica: Replica, machine: GroupMachine, evict: Callable[[int], None] = lambda _: None
    ) -> None:
        self._parts = parts
        self._evict = evict
        self._memory = parts.memory
        self._disk = parts.disk_space
        self._replica = replica
        self._machine = machine
        self._checks = Periodic(parts.clock, CHECK_SECONDS, self._check)
        self._unchecked_bytes = self._index_peak_bytes = 0
        self._capacity_when_near: Capacity | None = None
        self._is_watching = self._is_logging = False
        self._logged_full_at = -LOG_SECONDS
        self._has_disk_at = parts.clock.seconds()
        self._has_logged_full = self._has_logged_refusal = False
        # The memory that each admitted copy will need when complete, and whether each waiting copy is short of disk
        # space.
        self._expected: dict[Copy, int] = {}
        self._waiting: dict[Copy, bool] = {}

    def start(self) -> None:
        """Check now, and then periodically."""
        if self._memory.is_limited:
            self._is_watching = True
            self._checks.start(now=True)

    def stop(self) -> None:
        """Stop checking."""
        self._is_watching = False
        self._checks.stop()

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        """Check the memory use if these entries may have added a lot of data.

        The leader of a full group always checks, so that a write that follows a deletion succeeds.
        """
        if not self._is_watching:
            return
        for entry in entries:
            self._unchecked_bytes += sum(map(len, entry.commands))
        if self._unchecked_bytes > min(self._memory.reading.capacity_bytes // CHECKS_PER_CAPACITY, MEASURE_BYTES):
            self._check()
        elif self._machine.full is not None and self._replica.is_leader:
            self._decide()

    def on_role_change(self) -> None:
        """Discard the space reserved for incoming shards, and the capacity figures, from the previous leadership."""
        self._memory.demanded_bytes, self._memory.group = 0, self._memory.own
        self._memory.disk_spare_bytes, self._has_disk_at = UNLIMITED, self._parts.clock.seconds()
        if self._replica.soft_state.leader:
            self._memory.refused_bytes = 0
        self._expected, self._waiting, self._capacity_when_near = {}, {}, None

    def status(self) -> ReplicaStatus:
        """Return the status fields about memory and disk space."""
        if not self._memory.is_limited:
            return ReplicaStatus()
        own, full, waiting = self._memory.own, self._machine.full, sorted(self._waiting.items())
        return ReplicaStatus(
            memory_limit=own.limit_bytes,
            memory_capacity=own.data_bytes,
            memory_need=self._machine.memory_need(),
            memory_demanded=self._memory.refused_bytes,
            disk_spare=self._disk.spare_bytes,
            full=full is not None,
            full_by_disk=full is not None and full.limit_bytes == DISK_LIMIT_BYTES,
            waiting_for_memory=[shard for (shard, _), lacks_disk in waiting if not lacks_disk],
            waiting_for_disk=[shard for (shard, _), lacks_disk in waiting if lacks_disk],
        )

    def report(self) -> tuple[int, tuple[tuple[int, int], ...]]:
        """Return the group's capacity and its shards' sizes, to send in a QueryConfiguration.

        The query has room only for the largest shards, so their sizes are scaled up to add up to the total size.
        """
        if not self._memory.is_limited:
            return 0, ()
        needs = sorted([(memory_need(copy.unchecked), copy.shard) for copy in self._machine.copies], reverse=True)
        largest = [(need, shard) for need, shard in needs[:REPORTED_SHARDS_MAX] if need]
        total = sum([need for need, _ in needs])
        factor = total / max(1, sum([need for need, _ in largest])) / KIB
        return self._memory.storable_bytes(total), tuple([(shard, ceil(factor * need)) for need, shard in largest])

    def admits(self, copy: Copy, need_bytes: int, has_begun: bool) -> bool:
        """Return whether an incoming shard that needs ``need_bytes`` fits. If it does, reserve that space for it.

        If copying has already begun, the shard may also use half of the memory that is kept in reserve for locks and
        queues, because clients may have filled the rest of the group.
        """
        self._expected.pop(copy, None)
        missing, capacity = need_bytes - self._arrived().get(copy, 0), self._memory.group.data_bytes
        allowed = capacity + (capacity // RESERVE_DIVISOR // 2 if has_begun else 0)
        planned = self._planned_bytes() + missing
        lacks_disk = self._lacks_disk(planned - (self._parts.settings.disk_reserve_bytes if has_begun else 0))
        if missing > 0 and (planned > allowed or lacks_disk):
            self._waiting[copy] = planned <= allowed
            return False
        self._waiting.pop(copy, None)
        self._expected[copy] = need_bytes
        return True

    def _arrived(self) -> dict[Copy, int]:
        """Return the size received so far of each incoming copy."""
        arriving = [copy for copy in self._machine.copies if isinstance(copy.state, Pulling)]
        return {(copy.shard, copy.num): memory_need(copy.unchecked) for copy in arriving}

    def _planned_bytes(self) -> int:
        """Return the size that the data will have once the incoming shards that ``admits`` accepted are complete."""
        planned = self._machine.memory_need()
        if self._expected or self._waiting:
            arrived = self._arrived()
            self._expected = {copy: need for copy, need in self._expected.items() if copy in arrived}
            self._waiting = {copy: cause for copy, cause in self._waiting.items() if copy in arrived}
            planned += sum([max(0, need - arrived[copy]) for copy, need in self._expected.items()])
        return planned

    def _lacks_disk(self, planned_bytes: int) -> bool:
        """Return whether the disks are too full for the data to grow to this size."""
        return planned_bytes - self._machine.memory_need() > self._memory.disk_spare_bytes

    def _check(self) -> None:
        self._unchecked_bytes = 0
        self._disk.measure()
        self._log_refusal()
        self._memory.measure(self._machine.memory_need())
        if self._replica.is_leader:
            self._decide()

    def _decide(self) -> None:
        others = self._replica.members.incarnations.keys() - {self._parts.node}
        seconds = 2 * self._parts.election_ticks * TICK_SECONDS
        if not self._memory.update_group(others, seconds, self._disk.spare_bytes):
            return
        planned = self._planned_bytes()
        self._memory.demanded_bytes = demanded = max(1, min(planned, self._memory.group.data_bytes))
        wanted = self._wanted_state(planned)
        if wanted != (self._machine.full or SetFull()) and not self._is_logging:
            self._submit(wanted, planned)
        elif not self._memory.can_hold(demanded):
            self._replica.transfer_leadership()
        self._keep_margin(planned)
        self._keep_disk_margin()

    def _keep_margin(self, planned_bytes: int) -> None:
        """Evict from the caches if the group is nearly full.

        If little memory is really free, the capacity falls with each eviction, because Python keeps the freed memory.
        That memory can be reused, so the capacity from before the evictions applies unless the group is full.
        """
        capacity, before = self._memory.group, self._capacity_when_near
        is_near = 0 < capacity.data_bytes - planned_bytes < capacity.data_bytes // CACHE_MARGIN_DIVISOR
        if is_near and before is not None and before.limit_bytes == capacity.limit_bytes:
            capacity = max(capacity, before)
        self._capacity_when_near = capacity if is_near else None
        if (excess := planned_bytes - capacity.data_bytes + capacity.data_bytes // CACHE_MARGIN_DIVISOR) > 0:
            self._evict(excess)

    def _keep_disk_margin(self) -> None:
        """Evict from the caches if they would outgrow their share of the disk.

        The disk gets its space back only some time after an eviction. The share is therefore taken from the sum of the
        spare space and the data file, which does not depend on that delay.
        """
        spare_bytes, now = self._memory.disk_spare_bytes, self._parts.clock.seconds()
        if spare_bytes >= 0:
            self._has_disk_at = now
        if spare_bytes == UNLIMITED or not self._machine.quotas.caches:
            return
        tables = [copy.unchecked.keys for copy in self._machine.copies]
        stored = sum([keys.bytes + keys.history.bytes + DISK_KEY_BYTES * len(keys) for keys in tables])
        meters = [keys.meter for keys in tables if keys.meter is not None]
        charged = sum([total_size(meters, id_) for id_ in self._machine.quotas.caches])
        key_count = sum([meter.key_counts.get(id_, 0) for meter in meters for id_ in self._machine.quotas.caches])
        cached = min(stored, charged - (KEY_BYTES - DISK_KEY_BYTES) * key_count)
        file_bytes = self._disk.reading.file_bytes
        other = min(DISK_OVERHEAD_MAX * (stored - cached), max(stored, file_bytes) - cached)
        excess = cached - int(CACHE_DISK_SHARE * (spare_bytes + file_bytes - other))
        if now > self._has_disk_at + RECLAIM_SECONDS:  # the estimate is too low
            self._has_disk_at, excess = now, max(excess, -spare_bytes, cached // CACHE_MARGIN_DIVISOR)
        if excess > 0 and cached > 0:
            self._evict(excess * charged // cached)  # evictions are measured as quotas are

    def _wanted_state(self, planned_bytes: int) -> SetFull:
        """Return the SetFull command that describes the group's state at this data size.

        The extra memory for locks and queues (the reserve) is measured from the size at which the data stopped growing.
        That size may be far above the capacity, because the limit may have been lowered, and because writes were still
        on their way into the log. Workers may take jobs until a second reserve is used up, so that they can make room.
        """
        capacity, present = self._memory.group, self._machine.full
        if planned_bytes >= capacity.data_bytes:
            limit, reserve = capacity.limit_bytes, capacity.data_bytes // RESERVE_DIVISOR
        elif self._lacks_disk(planned_bytes):
            limit, reserve = (
                DISK_LIMIT_BYTES,
                max(self._parts.settings.disk_reserve_bytes, planned_bytes // RESERVE_DIVISOR),
            )
        else:
            return SetFull()
        if present is None:
            self._index_peak_bytes = 0
            return SetFull(self._parts.gid, limit)
        # The first worker builds a queue's index. If that used up the reserve, no worker could drain the queue.
        stored_bytes = planned_bytes - (index_bytes := self._machine.index_need())
        end = present.reserve_end_bytes or stored_bytes + reserve
        # A failed job leaves the index, which frees about as much memory as its short error needs.
        self._index_peak_bytes = max(self._index_peak_bytes, index_bytes)
        if (
            end < stored_bytes <= end + reserve + self._index_peak_bytes - index_bytes
            and self._machine.level >= SAFE_DEFAULTS_LEVEL
        ):
            return SetFull(self._parts.gid, limit, None, end)
        return SetFull(self._parts.gid, limit, stored_bytes <= end, end)

    def _submit(self, state: SetFull, planned_bytes: int) -> None:
        try:
            logged = self._replica.submit(GROUP_COMMANDS.encode(state))
        except NotLeader, Overloaded:
            return
        self._is_logging = True
        logged.addCallbacks(self._on_logged, self._on_failed, callbackArgs=(state, planned_bytes))

    def _on_logged(self, _: object, state: SetFull, planned_bytes: int) -> None:
        self._is_logging, now = False, self._parts.clock.seconds()
        if state.limit_bytes and not self._has_logged_full and now >= self._logged_full_at + LOG_SECONDS:
            self._has_logged_full, self._logged_full_at = True, now
            is_disk = state.limit_bytes == DISK_LIMIT_BYTES
            reason = (
                "they need {need_mib} MiB, and its servers can hold {capacity_mib} MiB within a limit of "
                "{limit_mib} MiB"
            )
            _log.warn(
                "The group is full, and refuses further data: " + ("its disks are almost full" if is_disk else reason),
                event="group_full",
                cause="disk" if is_disk else "memory",
                need_mib=planned_bytes // MIB,
                capacity_mib=min(planned_bytes, self._memory.group.data_bytes) // MIB,
                limit_mib=self._memory.group.limit_bytes // MIB,
                **self._parts.log_fields,
            )
        elif not state.limit_bytes and self._has_logged_full:
            self._has_logged_full = False
            _log.info("The group has room again", event="group_has_room", **self._parts.log_fields)

    def _on_failed(self, failure: Failure) -> None:
        self._is_logging = False
        failure.trap(LeadershipLost, Overwritten)

    def _log_refusal(self) -> None:
        if self._memory.refused_bytes and not self._has_logged_refusal:
            _log.error(
                "The data of the group need {need_mib} MiB, more than a limit of {limit_mib} MiB can hold. This server "
                "takes no part in the group until they fit: give it more memory (--memory-max), or delete keys",
                event="memory_lacking",
                need_mib=self._memory.refused_bytes // MIB,
                limit_mib=self._memory.own.limit_bytes // MIB,
                **self._parts.log_fields,
            )
        self._has_logged_refusal = self._memory.refused_bytes > 0
