"""Background task of the controllers' leader: create the cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random
from typing import Any

from twisted_kv.constants import SHARDS_DEFAULT, VALUE_BYTES_DEFAULT
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.tasks.reconciler import Tasks
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster
from twisted_kv.state_machine.leader_tasks import InitCluster


class ControllerTasks(Tasks):
    """The only task of a controller: create the cluster."""

    def __init__(
        self, replica: Replica, random: Random, shards: int = SHARDS_DEFAULT, value_bytes_max: int = VALUE_BYTES_DEFAULT
    ) -> None:
        self._replica = replica
        self._random = random
        self._shards = shards
        self._value_bytes_max = value_bytes_max

    @property
    def work(self) -> Mapping[type, Callable[[Any], Any]]:
        return {InitCluster: self.create_cluster}

    async def create_cluster(self, _: InitCluster) -> None:
        """Choose the id of the new cluster."""
        cluster = f"{self._random.getrandbits(128):032x}"
        await self._replica.submit(
            CONTROLLER_COMMANDS.encode(CreateCluster(cluster, self._shards, self._value_bytes_max))
        )
