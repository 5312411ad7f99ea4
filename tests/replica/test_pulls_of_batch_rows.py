"""A group below BATCH_LEVEL cannot read the rows of batches, so it gets no shard that has or can get one."""

import pytest

from tests.replica.handler_fakes import FakeReplica, Machine, decoded
from tests.support.handler_context import context_of
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.state_machine.feature_level import BATCH_LEVEL
from twisted_kv.state_machine.move_commands import PULLS, PullAnswer, PullRows
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.transport.protocol import ErrorAnswer

LIVE, FROZEN = 3, 9
OLD = BATCH_LEVEL - 1
ROWS = PullAnswer("rows", last=True)
REFUSAL = ErrorAnswer(1, "BadRequest", "group 9 is below feature level 6: upgrade its servers")


@pytest.mark.parametrize(
    ("source_level", "shard", "has_rows", "destination_level", "answer"),
    [
        (BATCH_LEVEL, LIVE, False, OLD, REFUSAL),
        (BATCH_LEVEL, FROZEN, True, OLD, REFUSAL),
        (BATCH_LEVEL, FROZEN, False, OLD, ROWS),
        (BATCH_LEVEL, LIVE, True, BATCH_LEVEL, ROWS),
        (OLD, LIVE, False, OLD, ROWS),
    ],
)
def test_an_older_group_gets_only_shards_without_batches(source_level, shard, has_rows, destination_level, answer):
    replica, machine = FakeReplica(), Machine()
    replica.held = ROWS
    machine.level, machine.has_batch_rows = source_level, lambda *_: has_rows
    pull = GroupHandlers(context_of(lambda: replica), machine, {}).handlers["shard_pull"]
    query = PullRows(shard, 4, BEGINNING, 1000, False, destination=9, level=destination_level)
    assert decoded(pull(PULLS.encode(query))) == answer
