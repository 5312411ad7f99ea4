"""Rewrites the chunks of a stale shard copy that must replace the newer copy on lost servers.

The lost servers may have served the shard, and clients and other groups remember the results. The stale copy must
therefore not reuse their revisions or session numbers, or run their transactions again
(docs/internals/moving-shards.md).
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final

import msgspec

from twisted_kv.replica.tasks.old_owners import FetchConfiguration
from twisted_kv.state_machine.commit_commands import Begun
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.key_table import REVISION_ROW, REVISION_SPACE
from twisted_kv.state_machine.keys.lock_table import COORDINATOR_ROWS, COORDINATOR_SPACE
from twisted_kv.state_machine.leader_tasks import Pull
from twisted_kv.state_machine.move_commands import PullAnswer
from twisted_kv.state_machine.rows import COPY_BITS, Batch
from twisted_kv.state_machine.runs import Run, decode_run, encode_batch
from twisted_kv.state_machine.session_rows import COUNTERS
from twisted_kv.state_machine.sessions import COUNTER_ROW
from twisted_kv.state_machine.shards.shard import SESSION_SPACE

SMALL_GAP: Final = 1 << 34
"""More than a shard's changes and sessions since its counters last jumped, yet small enough to add once per shard."""


class StaleCopies:
    """Prepares stale copies for one group."""

    def __init__(self, machine: GroupMachine, configuration: FetchConfiguration) -> None:
        self._machine = machine
        self._configuration = configuration

    async def rewrite(self, task: Pull, answer: PullAnswer) -> PullAnswer:
        """Return the chunk without its sessions and open transactions.

        The last chunk also raises the shard's revision and session numbers above any that the lost servers used.
        """
        runs = [*chain.from_iterable(map(_without_retries, answer.runs))]
        if answer.last:
            floor = await self._find_floor(task, runs)
            for space, name, value in (
                (SESSION_SPACE, COUNTER_ROW, COUNTERS.encode((floor, floor))),
                (REVISION_SPACE, REVISION_ROW, str(floor)),
            ):
                runs += encode_batch(Batch(task.shard, task.num, space, {name: value}), 0)
        return msgspec.structs.replace(answer, runs=tuple(runs))

    async def _find_floor(self, task: Pull, runs: list[Run]) -> int:
        """Return a number above all revisions and sessions that the lost servers can have used."""
        recorded, usual = (await self._configuration(-1, 0)).revision_floor, (task.num + 1) << COPY_BITS
        sent = [int(decode_run(run).values[REVISION_ROW] or 0) for run in runs if run.space == REVISION_SPACE]
        # The copy may have been rescued after the same loss, and then has already used the recorded floor.
        known = max([self._machine.revision_of_copy(task.shard, task.num), *sent])
        return max(recorded, usual, known + SMALL_GAP)


def _without_retries(run: Run) -> Iterator[Run]:
    """Remove the rows that would let a transaction run again after the lost servers have decided it.

    The coordinator would resume an open transaction, and a session would accept a client's retry as a new request. Once
    these rows are removed, the transaction's remaining locks are released, and the client gets OutcomeUnknown.
    """
    if run.space == COORDINATOR_SPACE:
        batch = decode_run(run)
        rows = {
            name: None if row and type(COORDINATOR_ROWS.decode(row)) is Begun else row
            for name, row in batch.values.items()
        }
        yield from encode_batch(batch._replace(values=rows), 0)
    elif run.space != SESSION_SPACE:
        yield run
