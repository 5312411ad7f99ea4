"""Reports the size and the load of a group's shards, for placement and balancing."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from twisted.internet.defer import Deferred

from twisted_kv.interfaces import Handler
from twisted_kv.replica.group_memory import GroupMemory
from twisted_kv.replica.handlers.base import Handlers, IRequestReplica
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.shards.memory_need import memory_need
from twisted_kv.transport.protocol import ADM_LOAD, CUT_REQUEST, GroupLoad


class LoadHandlers(Handlers):
    """The handler of ADM_LOAD. Only the leader answers, since it counts the reads."""

    def __init__(
        self,
        node: int,
        gid: int,
        replica: Callable[[], IRequestReplica | None],
        machine: GroupMachine,
        counts: Stats,
        memory: GroupMemory,
    ) -> None:
        super().__init__(node, replica, counts, lambda: machine.cluster)
        self._gid = gid
        self._machine = machine
        self._memory = memory

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        return {ADM_LOAD: self._handler(ADM_LOAD, self._report)}

    def _report(self, body: bytes) -> Deferred[Any]:
        request, machine = CUT_REQUEST.decode(body), self._machine
        refusal = self._wrong_server(self._gid, request.gid) or self._wrong_cluster(request.cluster)
        if refusal := refusal or self._refer_to_leader():
            return refusal
        shards = tuple([(each.shard, each.keys, each.bytes, each.writes + each.reads) for each in machine.loads()])
        is_moving = machine.status()["migrations"] > 0
        needs = tuple([memory_need(copy.contents) for copy in machine.copies])
        capacity = max(1, self._memory.group.data_bytes) if self._memory.is_limited else 0
        return self._answer(GroupLoad(self._node, machine.configuration.num, is_moving, shards, needs, capacity))
