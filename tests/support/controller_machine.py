"""A state machine of the controllers without a replica, for tests that need a history of configurations."""

from typing import Any

from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    Change,
    Configured,
    CreateCluster,
    Join,
    OpenAdminSession,
    QueryConfiguration,
)

SHARDS = 10
JOIN_1, JOIN_2, JOIN_3 = (Join(((gid, (f"tcp:h:{gid}",)),)) for gid in (1, 2, 3))


class Controller:
    """A ControllerMachine with the session of one administrator."""

    def __init__(self, *changes: Change) -> None:
        self.machine = ControllerMachine()
        self.sequence = 0
        self.machine.apply(1, CONTROLLER_COMMANDS.encode(CreateCluster("c" * 32, SHARDS, 1000)))
        self.session = self.machine.apply(2, CONTROLLER_COMMANDS.encode(OpenAdminSession(b"n" * 16))).value  # type: ignore[union-attr]
        for change in changes:
            self.execute(change)

    @property
    def newest(self) -> Configuration:
        return self.configuration(-1)

    def configuration(self, num: int) -> Configuration:
        return self.machine.query(QueryConfiguration(num)).configuration

    def execute(self, change: Change) -> Any:
        self.sequence += 1
        command = AdminCommand(self.session, self.sequence, self.sequence, change)
        answer = self.machine.apply(2 + self.sequence, CONTROLLER_COMMANDS.encode(command))
        return answer.configuration if isinstance(answer, Configured) else answer
