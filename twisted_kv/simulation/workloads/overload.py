"""Callers that send more long work than a group can do, and an operator who times its system commands meanwhile.

The sizes come from real programs, divided by ``SCALE`` (workloads/neighbours.py).
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import count, islice
from math import inf
from typing import Any, Final
from unittest.mock import patch

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.calls.transactions import Get, Put
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.errors import GroupFull, KVError
from twisted_kv.operations.admin.backup_snapshots import GroupSnapshots
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.simulation.workloads.actor import Actor, ClientContext
from twisted_kv.simulation.workloads.cross_shard import taking_backup
from twisted_kv.simulation.workloads.neighbours import LARGE_PREFIX, SCALE, WORK_SECONDS_MAX
from twisted_kv.state_machine.key_shards import shard_of

LONG_KEYS: Final = 3000 // SCALE
LARGE_BYTES: Final = 2_000_000 // SCALE
IMPATIENT_SECONDS: Final = 5.0
"""The timeout of a caller whose work often cannot begin in time."""
SYSTEM_COMMAND_SECONDS: Final = 3.0
"""The time limit for a system command that takes one log entry."""
TRANSFER_SECONDS: Final = 12.0
"""The time limit for a system command that copies data."""
LEASE_SECONDS: Final = 1.0
MOVED_TAG: Final = "{moved}"
POLL_SECONDS: Final = 0.05


def busy_gid(cluster: Cluster) -> int:
    """Return the group that gets most of the work."""
    return cluster.newest_configuration().shards[shard_of(LARGE_PREFIX, cluster.shards)]


@contextmanager
def timing_pauses(seconds: Callable[[], float]) -> Iterator[Callable[[], float]]:
    """Yield a function that returns the total time that backups have spent taking snapshots.

    The result is capped at SYSTEM_COMMAND_SECONDS.

    The groups are paused for nearly all of that time, until every transaction with locks has ended, even a long one,
    and all snapshots exist.
    """
    take, pauses = GroupSnapshots.take, list[list[float]]()

    async def take_timed(*arguments: Any) -> Any:
        pauses.append(pause := [seconds(), inf])
        try:
            return await take(*arguments)
        finally:
            pause[1] = seconds()

    with patch.object(GroupSnapshots, "take", take_timed):
        yield lambda: min(SYSTEM_COMMAND_SECONDS, sum([min(ended, seconds()) - began for began, ended in pauses]))


class HeavyCaller(Actor):
    """A caller that repeats one kind of long-running work on its own keys.

    Each call must succeed, unless the caller is *impatient* (has a short timeout).

    An impatient caller's error must be definite, unless a leader has changed meanwhile, for example because memory ran
    out.

    Attributes:
        finished: the number of its calls that have succeeded.
    """

    KINDS: Final = ("one shard", "one group", "two groups", "nearly long", "deletion", "long read", "large value")

    def __init__(self, context: ClientContext, cluster: Cluster, clerk: Clerk, kind: str) -> None:
        super().__init__(context.clock, context.random)
        self.name, self.finished = f"{context.name} ({kind})", 0
        self.is_patient = context.timeout > IMPATIENT_SECONDS
        owners, tagged = cluster.newest_configuration().shards, f"{LARGE_PREFIX}{context.name}/"
        transact = partial(clerk.transact, (), timeout=context.timeout)

        def puts(prefix: str, gids: Collection[int] = owners, number: int = LONG_KEYS) -> list[Put]:
            keys = (key for place in count() if owners[shard_of(key := f"{prefix}{place}", len(owners))] in gids)
            return [Put(key, "x") for key in islice(keys, number)]

        async def delete() -> None:
            await transact(puts(tagged))
            await clerk.delete_prefix(tagged, timeout=context.timeout)

        calls: Mapping[str, Callable[[], Awaitable[Any]]] = {
            "one shard": lambda: transact(puts(tagged)),
            "one group": lambda: transact(puts(f"{context.name}/", [busy_gid(cluster)])),
            "two groups": lambda: transact(puts(f"{context.name}/")),
            "nearly long": lambda: transact(puts(f"{context.name}/", number=LONG_KEYS // 2)),
            "deletion": delete,
            "long read": lambda: transact([Get(put.key) for put in puts(tagged)]),
            "large value": lambda: clerk.put(tagged, bytes(LARGE_BYTES), timeout=context.timeout),
        }
        self.call = calls[kind]
        self._leaders = lambda: [cluster.leader(gid) for gid in sorted({*owners})]

    async def _act(self) -> None:
        leaders = self._leaders()
        try:
            await self.call()
            self.finished += 1
        except GroupFull:
            await deferLater(self._clock, POLL_SECONDS)
        except KVError as error:
            if self.is_patient or (not error.definite and self._leaders() == leaders):
                self.violations.append(f"{self.name} failed at {self._clock.seconds():.2f} s: {error!r}")


class SystemCommandTimer:
    """Triggers each kind of system command in the busy group, and checks how soon it takes effect.

    Attributes:
        violations: the system commands that have taken too long, as texts.
    """

    def __init__(self, context: ClientContext, cluster: Cluster) -> None:
        self._context, self._clock, self._cluster = context, context.clock, cluster
        self._clerk = context.make_clerk()
        self._controllers = cluster.controller_clerk(f"{context.name} at the controllers")
        self._gid = busy_gid(cluster)
        self.violations: list[str] = []

    async def prepare(self) -> None:
        """Store the keys of the shard that moves."""
        await self._clerk.put_many({f"{MOVED_TAG}{number}": "x" * 100 for number in range(LONG_KEYS)})

    async def time_all(self) -> None:
        """Time the system commands in sequence, and stop at the first one that is late."""
        for command in (self._move, self._move, self._change_user, self._expire, self._back_up, self._add, self._fill):
            if not self.violations:
                await command()

    async def _move(self) -> None:
        shard, owners = shard_of(MOVED_TAG, self._cluster.shards), self._cluster.newest_configuration().shards
        gid = min({*owners} - {owners[shard]})
        num = (await self._controllers.move(shard, gid)).num
        await self._wait("a configuration", lambda: self._machine().configuration.num == num)
        await self._wait("the move of a shard", lambda: self._machine(gid).serves(shard), TRANSFER_SECONDS)

    async def _change_user(self) -> None:
        await self._controllers.set_user("ann")
        await self._wait("a change of the users", lambda: self._machine().users.version > 0)

    async def _expire(self) -> None:
        """Time the expiry of a lease in the shard that is held most often."""
        lease = await self._clerk.lease(SYSTEM_COMMAND_SECONDS)
        await self._clerk.put(LARGE_PREFIX, "", lease=lease)
        lease.close()
        has_expired = lambda: not self._machine().count_leased(LARGE_PREFIX, lease.number)  # noqa: E731
        await self._wait("the expiry of a lease", has_expired, 2 * SYSTEM_COMMAND_SECONDS)

    async def _back_up(self) -> None:
        async def back_up() -> None:
            async with taking_backup(self._clerk, self._cluster.endpoints(0), self._cluster.path, TRANSFER_SECONDS):
                pass

        await self._finish("a backup", back_up())

    async def _add(self) -> None:
        """Time adding and removing a member. The log is short, so the new member needs a snapshot."""
        cluster, context, name = self._cluster, self._context, self._cluster.add_server(self._gid)
        call_leader = LeaderPool(self._clock, context.random, self._clerk.router.network)
        admin = MemberAdmin(
            self._gid, cluster.endpoints(self._gid), call_leader, self._clock, WORK_SECONDS_MAX, lambda _: None
        )
        adding = admin.add_learner(cluster.node_of(name), cluster.peer_endpoint(name))
        await self._finish("a change of the members", adding, SYSTEM_COMMAND_SECONDS)
        stats = cluster.running(name).member.parts.stats
        await self._wait("the transfer of a snapshot", lambda: stats.snapshots_installed > 0, TRANSFER_SECONDS)
        cluster.expect_removal(name)
        await self._finish("a change of the members", admin.remove(cluster.node_of(name)), SYSTEM_COMMAND_SECONDS)
        cluster.forget(name)

    async def _fill(self) -> None:
        members = self._cluster.groups[self._gid]
        self._cluster.capacities.update(dict.fromkeys(members, self._cluster.memory_need(members[0]) * 3 // 4))
        await self._wait("the limit on memory", lambda: self._machine().full is not None)
        self._cluster.capacities.clear()
        await self._wait("the end of the limit on memory", lambda: self._machine().full is None)

    def _machine(self, gid: int = 0) -> Any:
        """Return the state machine of a group's leader, or of any member during an election."""
        return self._cluster.machine(
            self._cluster.leader(gid or self._gid) or self._cluster.groups[gid or self._gid][0]
        )

    async def _finish(self, command: str, work: Any, seconds: float = TRANSFER_SECONDS) -> None:
        results: list[Any] = []
        ensureDeferred(work).addBoth(results.append)
        await self._wait(command, lambda: bool(results), seconds)
        self.violations += [f"{command} has failed: {each.value!r}" for each in results if hasattr(each, "value")]

    async def _wait(self, command: str, is_done: Callable[[], bool], seconds: float = SYSTEM_COMMAND_SECONDS) -> None:
        began = self._clock.seconds()
        while not is_done() and not self.violations:
            if self._clock.seconds() > began + seconds:
                self.violations.append(f"{command} from {began:.2f} s on took more than {seconds:g} s")
            await deferLater(self._clock, POLL_SECONDS)
