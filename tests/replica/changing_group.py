"""Changes the members of a test group as an administrator does."""

from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater

from tests.replica.member_group import GID, Group
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.transport.protocol import ANSWERS, NotLeading


class ChangingGroup:
    """A group that has data and supports changes of its members.

    Attributes:
        lines: reports of the administrator.
    """

    def __init__(self, group: Group):
        self.group = group
        self.lines: list[str] = []
        self.admin = MemberAdmin(GID, ("e1",), self._call_leader, group.clock, 5.0, self.lines.append)
        group.initialize(3)
        group.advance(1)

    def _call_leader(self, endpoints: Any, verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        return ensureDeferred(self._find_leader(verb, body))

    async def _find_leader(self, verb: str, body: bytes) -> Any:
        while True:
            for member in list(self.group.members.values()):
                if member.replica is not None and member.replica.is_leader:
                    answer = ANSWERS.decode(await member.handlers[verb](body))
                    if not isinstance(answer, NotLeading):
                        return answer
            await deferLater(self.group.clock, 0.1)

    def change(self, work: Any) -> Any:
        """Wait for a change, and return its result; an error is returned too."""
        results: list[Any] = []
        ensureDeferred(work).addBoth(results.append)
        for _ in range(300):
            if results:
                return getattr(results[0], "value", results[0])
            self.group.advance(0.1)
        raise AssertionError("the change has not ended")

    def epochs(self) -> dict[int, int]:
        """Return node → its epoch, without servers that wait to be added."""
        return {node: each.record.members.epoch for node, each in self.group.members.items() if each.replica}
