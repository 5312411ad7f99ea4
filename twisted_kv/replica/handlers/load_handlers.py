"""Reports the size and load of a group's shards, for placement and balancing, and the usage of its quotas."""

from collections.abc import Mapping
from typing import Any

from twisted.internet.defer import Deferred

from twisted_kv.interfaces import Handler
from twisted_kv.replica.group_memory import GroupMemory
from twisted_kv.replica.handlers.base import HandlerContext, Handlers
from twisted_kv.replica.quota_ledger import QuotaLedger
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.shards.memory_need import memory_need
from twisted_kv.transport.protocol import ADM_LOAD, CUT_REQUEST, SHARD_USAGE, USAGE_REQUESTS, CutRequest, GroupLoad


class LoadHandlers(Handlers):
    """The handlers of ADM_LOAD and SHARD_USAGE. Only the leader answers, because it counts the reads."""

    def __init__(
        self, context: HandlerContext, machine: GroupMachine, memory: GroupMemory, ledger: QuotaLedger
    ) -> None:
        super().__init__(context)
        self._machine = machine
        self._memory = memory
        self._ledger = ledger

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        exchange = self._checked(USAGE_REQUESTS, lambda asked: self._answer(self._ledger.answer(asked)), True)
        return {
            ADM_LOAD: self._handler(ADM_LOAD, self._checked(CUT_REQUEST, self._report, needs_leader=True)),
            SHARD_USAGE: self._handler(SHARD_USAGE, exchange),
        }

    def _report(self, _: CutRequest) -> Deferred[Any]:
        machine = self._machine
        shards = tuple([(each.shard, each.keys, each.bytes, each.writes + each.reads) for each in machine.loads()])
        is_moving = machine.status().migrations > 0
        needs = tuple([memory_need(copy.unchecked) for copy in machine.copies])
        capacity = self._memory.storable_bytes(sum(needs))
        num, quotas = machine.configuration.num, self._ledger.figures()
        return self._answer(GroupLoad(self._node, num, is_moving, shards, needs, capacity, quotas))
