"""Loads the state machine from the data file: at the start, and after a snapshot was written to that file."""

from collections.abc import Callable
from functools import partial

from twisted.internet.task import deferLater

from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.interfaces import IDisk
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.state_machine.rows import take_batches


async def load_state(parts: MemberParts, disk: IDisk, is_stopped: Callable[[], bool] = lambda: False) -> None:
    """Replace the state in steps, so that requests are answered meanwhile. The previous one is freed first."""
    machine = parts.machine
    machine.clear()
    while machine.free_memory():
        await deferLater(parts.clock, 0)
    batches = await disk.run(parts.directory.data.batches)
    while some := await disk.run(partial(take_batches, batches, ROWS_CHUNK_BYTES)):
        machine.load(some)
        await deferLater(parts.clock, 0)
        if is_stopped():
            return
    machine.take_changes()
