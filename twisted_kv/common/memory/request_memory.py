"""Keeps the buffers for requests and responses within the memory that is really free (docs/operate/memory.md).

Each kind of buffer has a fixed limit, which suits a large machine. Together they can exceed the memory that is left on
a small or full server. There is one guard for the whole process, since all buffers take from the same memory.

Beyond 8 MiB, each kind of buffer gets at most a quarter of the free memory. When memory is short, a Clerk retries its
request. The Redis clients with the most unexecuted requests are disconnected, commands wait while others have many
unread replies, and a client that has not read for a second is disconnected. Scripts run one at a time while less than
192 MiB is free, and fail if their process uses more than 96 MiB and more than is free. A large etcd request is refused,
and a large range fails with code 8.
"""

from typing import Final

from twisted_kv.common.constants import MIB
lazy from twisted_kv.common.memory.process_memory import ProcessMemory

ALWAYS_BYTES: Final = 8 * MIB
"""Each kind of buffer may always hold this much, so that deletions, backups and snapshots continue."""
COPIES: Final = 4
"""A request or response needs this multiple of its size in free memory, since decoding and encoding copy it."""
READING_SECONDS: Final = 0.01
"""A reading of the free memory is reused for this long."""


class RequestMemory:
    """Checks buffer sizes against the free memory.

    Without ``memory`` (in a client or simulation), only fixed limits apply.
    """

    def __init__(self) -> None:
        self.memory: ProcessMemory | None = None
        self._free_bytes = 0
        self._read_at = -READING_SECONDS

    def lacks_room(self, size: int) -> bool:
        """Return whether too little memory is free to handle ``size`` bytes."""
        return self.has_less_free(COPIES * size)

    def has_less_free(self, wanted_bytes: int) -> bool:
        """Return whether less than ``wanted_bytes`` of memory is free."""
        if self.memory is None:
            return False
        if (now := self.memory.now()) >= self._read_at + READING_SECONDS:
            self._read_at, self._free_bytes = now, self.memory.free_after_trim(wanted_bytes)
        return wanted_bytes > self._free_bytes

    def exceeds(self, held_bytes: int, bytes_max: int) -> bool:
        """Return whether one kind of buffer would use too much memory by holding ``held_bytes`` in total.

        The limit is ``bytes_max``. Above ALWAYS_BYTES, there must also be enough free memory.
        """
        return held_bytes > bytes_max or (held_bytes > ALWAYS_BYTES and self.lacks_room(held_bytes))


request_memory: Final = RequestMemory()
