"""The internal limits of a Redis listener. Servers use the defaults; tests pass others in SharedParts."""

from dataclasses import dataclass
from typing import Final

from twisted_kv.common.constants import MIB, VALUE_BYTES_CEILING
from twisted_kv.listeners.redis.requests import LIMITS
from twisted_kv.state_machine.edits import EDITED_BYTES_MAX
from twisted_kv.state_machine.redis_values.tree import TREE_LIMITS, TreeLimits
from twisted_kv.state_machine.transactions import STEPS_MAX


@dataclass(frozen=True, slots=True)
class RedisSettings:
    """The limits of a listener's connections, commands, sweeper and scripts.

    Attributes:
        waiting_bytes_max: the limit on unexecuted requests across all connections, and separately on unread replies.
        unread_bytes_max: a subscriber is disconnected if this many bytes of messages arrive while it is not reading.
        multi_bytes_max: the size limit of the commands in a MULTI.
        patterns_max: the maximum number of subscribed patterns. Every message is matched against each of them.
        channel_pause_seconds: the watch pauses this long when it has caught up and found only this listener's own
            messages. Otherwise each of them would cost a request.
        finished_seconds: a command that has run this long is finished even if its client leaves. Otherwise a script
            that takes longer than the client's timeout would never succeed.
        keys_max, steps_max: the most keys that a command, a MULTI or a script can read, and can change.
        written_bytes_max: the size limit of their transaction.
        handled_bytes_max: the limit on all values and pages that they read and write, which bounds time and memory.
        edited_bytes_max: a collection's root of at most this size is written as an edit.
        deleted_pages: one transaction deletes about this many pages of a collection. The sweeper deletes the rest.
        inner_pages: the number of pages that are read together to find those.
        removed_max: the maximum number of members of a sorted set that one transaction removes.
        copied_max: if a removal leaves fewer members than this, and fewer than it removes, they are copied instead.
        searched_entries: the maximum number of pending entries that XPENDING and XAUTOCLAIM read in one step.
        swept_keys, swept_pages: the number of keys and of pages in one step of the sweeper.
        sweepers_max: keys are swept concurrently, so that the Clerk batches the deletions as it batches the writes.
        script_seconds: a script's initial time budget, which is also its maximum. After 5 s, redis-py would resend the
            script and never get the error.
        script_calls_max, script_bytes_max: the limits on a script's commands and memory.
        script_wait_seconds: how long the reactor waits for a script's process before it serves other calls.
        local_after: this many of a script's commands are sent to the listener. Later ones run in the script's process.
            Most scripts have fewer, and need no copy of their keys.
        processes_max: the maximum number of processes, and so of scripts that run at a time.
        process_bytes: a process may always use this much memory. A larger one is stopped when its script ends, or as
            soon as it exceeds the free memory. Scripts run one at a time unless twice this amount is free.
    """

    tree: TreeLimits = TREE_LIMITS
    waiting_bytes_max: int = 256 * MIB
    unread_bytes_max: int = 32 * MIB
    multi_bytes_max: int = LIMITS.bytes_max
    patterns_max: int = 10_000
    channel_pause_seconds: float = 0.03
    finished_seconds: float = 1.0
    keys_max: int = STEPS_MAX
    steps_max: int = STEPS_MAX
    written_bytes_max: int = VALUE_BYTES_CEILING
    handled_bytes_max: int = 128 * MIB
    edited_bytes_max: int = EDITED_BYTES_MAX
    deleted_pages: int = 2000
    inner_pages: int = 32
    removed_max: int = 400_000
    copied_max: int = 10_000
    searched_entries: int = 20_000
    swept_keys: int = 50
    swept_pages: int = 500
    sweepers_max: int = 64
    script_seconds: float = 4.0
    script_calls_max: int = 500_000
    script_bytes_max: int = 64 * MIB
    script_wait_seconds: float = 0.02
    local_after: int = 300
    processes_max: int = 8
    process_bytes: int = 96 * MIB

    def __post_init__(self) -> None:
        assert max(self.keys_max, self.steps_max) <= STEPS_MAX, "a group would reject the transaction"
        assert self.edited_bytes_max <= EDITED_BYTES_MAX, "a group would reject the edit"


REDIS_SETTINGS: Final = RedisSettings()
