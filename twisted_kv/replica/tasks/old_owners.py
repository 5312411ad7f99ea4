"""Sends requests to the old owners of moving shards, even if their addresses have changed.

The applied configuration may have an outdated address, because a shard that is being copied blocks the configuration
that contains its old owner's new address.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.errors import KVError
from twisted_kv.interfaces import LeaderCall
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.configuration import newest_member
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.leader_tasks import AskDrop, Pull
from twisted_kv.state_machine.move_commands import PullAnswer

ASK_SECONDS: Final = 2.0
SOURCE_TIMEOUT_SECONDS: Final = 1.0
"""After the old owner has refused for this long, look for a newer address: another group may have its old one."""


FetchConfiguration = Callable[[int, int], Awaitable[ConfigurationAnswer]]
"""Returns a configuration by number (-1 for the newest), and the identity of a gid's owner in it."""


class OldOwners:
    """Locates and contacts the old owners of the shards that this group is receiving.

    Args:
        ask: sends a request to the leader among the given endpoints.
    """

    def __init__(self, ask: LeaderCall, clock: IReactorTime, configuration: FetchConfiguration) -> None:
        self._ask = ask
        self._clock = clock
        self._configuration = configuration
        self._refused_since: dict[tuple[int, int], float] = {}
        # The endpoints at which each old owner was found after the task's endpoints failed, by (gid, joined).
        self._found_at: dict[tuple[int, int], tuple[str, ...]] = {}

    def endpoints(self, task: Pull | AskDrop) -> tuple[str, ...]:
        """Return the endpoints at which a shard's old owner was last found."""
        return self._found_at.get((task.source.gid, task.source.joined), task.endpoints)

    async def ask(self, task: Pull | AskDrop, verb: str, request: bytes) -> Any:
        """Ask the old owner of a shard at its known endpoints, then at newer ones.

        Raises:
            KVError: the old owner does not answer.
        """
        owner, asked = (task.source.gid, task.source.joined), self.endpoints(task)
        try:
            answer = await self._ask(asked, verb, request, ASK_SECONDS)
        except KVError:
            self._found_at.pop(owner, None)
            others = await self._other_endpoints(task, asked)
            if not others:
                raise
        else:
            others = await self._other_endpoints(task, asked) if self._is_suspect(task, answer) else []
            if not others:
                return answer
        *outdated, last = others
        for endpoints in outdated:
            try:
                return await self._ask_at(owner, endpoints, verb, request)
            except KVError:
                continue
        return await self._ask_at(owner, last, verb, request)

    async def _ask_at(self, owner: tuple[int, int], endpoints: tuple[str, ...], verb: str, request: bytes) -> Any:
        answer = await self._ask(endpoints, verb, request, ASK_SECONDS)
        # Otherwise, each chunk would first be requested from the outdated endpoints, which takes a second.
        self._found_at[owner] = endpoints
        return answer

    def _is_suspect(self, task: Pull | AskDrop, answer: Any) -> bool:
        """Return whether the old owner has refused this shard for so long that it may have another address."""
        copy, now = (task.shard, task.num), self._clock.seconds()
        in_vain = answer == Done(False) or (isinstance(answer, PullAnswer) and answer.state in ("wait", "gone"))
        if not in_vain:
            self._refused_since.pop(copy, None)
            return False
        if now - self._refused_since.setdefault(copy, now) < SOURCE_TIMEOUT_SECONDS:
            return False
        self._refused_since[copy] = now
        return True

    async def _other_endpoints(self, task: Pull | AskDrop, asked: tuple[str, ...]) -> Sequence[tuple[str, ...]]:
        """Return the old owner's possible endpoints according to the newest configuration, except for ``asked``."""
        source = task.source
        newest = (await self._configuration(-1, source.gid)).configuration
        found = [newest.endpoints_of(source)]
        # A group that left and joined again has a new entry, and only that one gets new addresses. Ask there, too,
        # unless another group has claimed the gid. (shard, num) names the copy unambiguously.
        again = newest_member(newest, source.gid)
        if again is not None and again.endpoints not in (asked, *found):
            before, now = [await self._configuration(joined, source.gid) for joined in (source.joined, again.joined)]
            if now.claimed_by in ("", before.claimed_by):
                found.append(again.endpoints)
        return [endpoints for endpoints in found if endpoints not in ((), asked)]
