"""The internal limits of the state machines. Servers use the defaults; tests and the simulator pass others."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from twisted_kv.common.constants import (
    MIB,
    ROWS_CHUNK_BYTES,
    SESSION_RESULTS_MAX,
    SESSIONS_PER_SHARD_MAX,
    VALUE_BYTES_CEILING,
)
from twisted_kv.state_machine.large_dict import LARGE_KEYS
from twisted_kv.state_machine.rows import SORTED_AT_ONCE
from twisted_kv.state_machine.slices import SLICE_WORK, STEP_WORK, Work


@dataclass(frozen=True, slots=True)
class ReplicatedLimits:
    """The limits that decide what a command does. All members must agree on them, so no release may change a default.

    Attributes:
        sessions_max, results_max, inline_bytes: the limits of a shard's sessions, as in ``Sessions``.
        session_period_ms: a session is old once it has gone unused for one whole period of this length.
        history_bytes: the size limit of a history's common part. The last revision is included if it fits into a row.
        history_row_bytes: the size limit of a history's row, which must fit into one command when the shard moves. A
            larger revision is kept only in memory, and the stored history begins after it.
        expired_keys: roughly the most keys that one clock entry deletes in a shard. Later entries delete the rest.
        result_bytes: the size limit of the keys and values that a transaction returns.
        open_max: the limit on open transactions per coordinator shard. Others wait in their Clerks.
        open_bytes_max: a large transaction cannot begin while the group's open transactions total this many bytes.
        audit_records: the number of records that the controllers keep of the audit log.
    """

    sessions_max: int = SESSIONS_PER_SHARD_MAX
    results_max: int = SESSION_RESULTS_MAX
    inline_bytes: int = 1024
    session_period_ms: int = 30 * 60 * 1000
    history_bytes: int = 4 * MIB
    history_row_bytes: int = VALUE_BYTES_CEILING
    expired_keys: int = 2000
    result_bytes: int = VALUE_BYTES_CEILING
    open_max: int = 1024
    open_bytes_max: int = 64 * MIB
    audit_records: int = 10_000

    def __post_init__(self) -> None:
        assert self.history_bytes <= self.history_row_bytes <= VALUE_BYTES_CEILING >= self.result_bytes


@dataclass(frozen=True, slots=True)
class MachineSettings:
    """How a member divides work (state_machine/slices). Only ``replicated`` affects the state.

    Attributes:
        slice_work: the work of one reactor iteration.
        sort_work: the work of one job that brings an order of keys up to date. It must outpace the writes.
        step_work: the step size of ``in_larger_steps``.
        do_step: runs work up to its next yield. In some simulated runs, it also lets virtual time pass.
        long_keys: work on more keys than this is *long*.
        sorted_keys: the number of keys that are sorted in one step. Merging and indexing take smaller steps.
        deleted_keys: the number of keys that a large deletion processes between pauses.
        large_keys: a table of about this size is split into smaller dicts.
        part_changes: a revision with more changes is kept in parts.
        page_bytes: the approximate size limit of the answer to a scan or a watch.
        sizes_keys: the number of keys in one page of a query for sizes.
    """

    replicated: ReplicatedLimits = field(default_factory=ReplicatedLimits)
    slice_work: int = SLICE_WORK
    sort_work: int = SLICE_WORK
    step_work: int = SLICE_WORK // 32
    do_step: Callable[[Work[Any]], int] = field(default=next, repr=False)
    long_keys: int = 2000
    sorted_keys: int = SORTED_AT_ONCE
    deleted_keys: int = 250
    large_keys: int = LARGE_KEYS
    part_changes: int = 2000
    page_bytes: int = ROWS_CHUNK_BYTES
    sizes_keys: int = 3000

    def __post_init__(self) -> None:
        assert self.sort_work > STEP_WORK, "counting one range takes a step, and must fit into a job"
        assert min(self.sorted_keys, self.deleted_keys, self.part_changes, self.page_bytes, self.sizes_keys) > 0

    @property
    def piece_keys(self) -> int:
        """The maximum number of keys in each piece when long work is split up."""
        return max(1, self.long_keys // 4)

    def is_long(self, keys: int) -> bool:
        """Return whether work on this many keys would delay other calls."""
        return keys > self.long_keys


MACHINE_SETTINGS: Final = MachineSettings()
