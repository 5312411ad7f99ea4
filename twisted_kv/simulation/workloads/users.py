"""Clients that are users, and administrators who change their permissions during the run.

At first no user has any permission, then all have every permission. During the faults, a ``UserAdmin`` sets and removes
users, and an ``EscalationClient`` tries to make itself an administrator, which is permitted only while it is one. After
the recovery, each user tries every operation once more: then all groups use the same table, so the results must match
it exactly (``checkers.permissions``).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.errors import KVError, NotAuthorized
from twisted_kv.simulation.checkers.checkers import READABLE, Violation
from twisted_kv.simulation.checkers.history import Verb
from twisted_kv.simulation.checkers.permissions import PermissionChecker
from twisted_kv.simulation.cluster.authenticated_clients import (
    ANONYMOUS,
    ClientIdentity,
    authenticated_admin,
    authenticated_user,
    forwarded_user,
)
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.simulation.workloads.actor import Actor, ClerkWrapper, IClerk
from twisted_kv.simulation.workloads.administrators import CheckedControllerClerk
from twisted_kv.simulation.world.world import World, between, one_of, weighted

NAMES: Final = ("u0", "u1", "u2")
ALL: Final = ("",)
PREFIXES: Final = ("{key", "{}key", "{key0}/", "{key0}/0", "{client-", "key", "client-0}", "{key0}/client-1/")
"""Prefixes of keys that the clients of a run use (``keys``), and one that matches none of them."""
PROBES: Final = ("{key0}/0", "{key0}/client-7/1", "{}key1/0", "{client-0}/0", "strange")
"""Keys that resemble the clients' keys but that no client uses, for testing permissions."""

USER_ADMIN_PAUSE_SECONDS: Final = (0.05, 0.6)
ESCALATION_PAUSE_SECONDS: Final = (0.3, 1.5)
PREPARE_SECONDS: Final = 30.0
SCAN_BYTES: Final = 1 << 16
RATES: Final = (0, 10, 50)
CHANGE_WEIGHTS: Final[Mapping[str, float]] = {"all": 0.4, "some": 0.42, "none": 0.1, "admin": 0.08, "rate": 0.3}


class UserWorkload:
    """The users of one run.

    Args:
        shards: number of shards.
        violations: receives violations.

    Attributes:
        actors: the clients that change permissions.
    """

    def __init__(self, world: World, cluster: Cluster, shards: int, violations: list[Violation]) -> None:
        self._world = world
        self._cluster = cluster
        self._violations = violations
        self._shards = shards
        self._permissions: PermissionChecker = cluster.checker.permissions
        self._permissions.is_active = True
        self._user_admin = UserAdmin(
            CheckedControllerClerk(cluster, "keeper", authenticated_admin("keeper")),
            world.clock,
            world.random_for("keeper"),
        )
        self.actors: Sequence[EscalationClient] = (
            self._user_admin,
            EscalationClient(
                CheckedControllerClerk(cluster, "climber", forwarded_user(NAMES[0])),
                world.clock,
                world.random_for("climber"),
            ),
        )

    def identity_of(self, number: int) -> ClientIdentity:
        """Return the identity for a client. Every second client is a server that calls on behalf of a user."""
        name = NAMES[number % len(NAMES)]
        return forwarded_user(name) if number % 2 else authenticated_user(name)

    def wrap_clerk(self, clerk: IClerk, identity: ClientIdentity) -> IClerk:
        """Return a Clerk whose results are checked, unless this identity is anonymous."""
        return clerk if identity == ANONYMOUS else CheckedClerk(clerk, identity.caller, self._permissions)

    def permit_everything(self) -> None:
        """Check that no user has any permission yet.

        Then grant all permissions, and wait until every group has them.
        """
        self._try_all_operations("permissions-before", PREPARE_SECONDS)
        result: list[Any] = []
        ensureDeferred(self._user_admin.permit_everything()).addBoth(result.append)
        done = self._world.run_until(
            lambda: bool(result) and self._permissions.oldest_version() == len(NAMES), PREPARE_SECONDS
        )
        assert done, f"not all groups have the permissions of all users: {result}"

    def check_permissions(self, seconds_max: float) -> None:
        """Check all permissions once all groups use the newest table."""
        self._try_all_operations("permissions-after", seconds_max)

    def _try_all_operations(self, host: str, seconds_max: float) -> None:
        calls: dict[str, Deferred[Any]] = {}
        for number, name in enumerate(NAMES):
            identity = self.identity_of(number)
            clerk = self._cluster.clerk(f"{host}-{name}", identity)
            for shard in range(self._shards):
                # The results of scans are checked at the replicas (checkers/reference_model.py).
                call = clerk.scan(shard, None, SCAN_BYTES, timeout=seconds_max)
                calls[f"a scan of {shard} by {name}"] = call.addErrback(lambda failure: failure.value)
            for probe in PROBES:
                for verb, call in _calls(self.wrap_clerk(clerk, identity), probe, seconds_max):
                    calls[f"{verb} of {probe} by {name}"] = call.addErrback(lambda failure: failure.value)
        if not self._world.run_until(lambda: all(call.called for call in calls.values()), seconds_max):
            self._violations.append(Violation(READABLE, "calls of users have not returned"))
        for description, call in calls.items():
            result = call.result if call.called else None
            if isinstance(result, Exception) and not isinstance(result, NotAuthorized):
                self._violations.append(Violation(READABLE, f"{description}: {result}"))


def _calls(clerk: IClerk, probe: str, timeout: float) -> Iterator[tuple[str, Deferred[Any]]]:
    key = f"{probe}?"
    yield "put", clerk.put(key, "x", timeout=timeout)
    yield "get", clerk.get(key, None, timeout=timeout)
    yield "put_hash", clerk.put_hash(key, "x", timeout=timeout)


class EscalationClient(Actor):
    """Tries to make itself an administrator."""

    pause_seconds = ESCALATION_PAUSE_SECONDS

    def __init__(
        self, clerk: CheckedControllerClerk, clock: IReactorTime, random: Random, timeout: float = 2.0
    ) -> None:
        super().__init__(clock, random)
        self._clerk = clerk
        self._timeout = timeout

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *self.pause_seconds))
        with suppress(KVError):
            await self._change(self._timeout)

    def _change(self, timeout: float) -> Deferred[Any]:
        return self._clerk.set_user(NAMES[0], ALL, ALL, True, timeout=timeout)


class UserAdmin(EscalationClient):
    """An administrator who changes permissions and rate limits."""

    pause_seconds = USER_ADMIN_PAUSE_SECONDS

    async def permit_everything(self) -> None:
        """Give all users every permission."""
        for name in NAMES:
            await self._clerk.set_user(name, ALL, ALL, False, timeout=PREPARE_SECONDS)

    def _change(self, timeout: float) -> Deferred[Any]:
        name = one_of(self._random, NAMES)
        match weighted(self._random, CHANGE_WEIGHTS):
            case "rate":
                return self._clerk.set_rate(name, one_of(self._random, RATES), timeout=timeout)
            case "none":
                return self._clerk.remove_user(name, timeout=timeout)
            case "all":
                return self._clerk.set_user(name, ALL, ALL, False, timeout=timeout)
            case "admin":
                return self._clerk.set_user(name, (), (), True, timeout=timeout)
        return self._clerk.set_user(name, self._draw_prefixes(), self._draw_prefixes(), False, timeout=timeout)

    def _draw_prefixes(self) -> Sequence[str]:
        """Return no prefixes, some of them, or the one that matches all keys."""
        if self._random.random() < 0.25:
            return ALL
        return [prefix for prefix in PREFIXES if self._random.random() < 0.3]


PERMISSION_VERBS: Final[Mapping[Verb, str]] = {"put": "p", "append": "a", "get": "r", "delete": "d", "put_hash": "h"}
"""Maps each Clerk method to the letter by which ``PermissionChecker`` knows the operation."""


class CheckedClerk(ClerkWrapper):
    """A Clerk that reports the caller and the result of each call to ``PermissionChecker``."""

    def __init__(self, clerk: IClerk, caller: str, permissions: PermissionChecker) -> None:
        self._clerk = clerk
        self._caller = caller
        self._permissions = permissions

    def _call(self, verb: Verb, key: str, call: Callable[[IClerk], Deferred[Any]]) -> Deferred[Any]:
        began = self._permissions.oldest_version()

        def report(is_permitted: bool) -> None:
            self._permissions.on_result(began, self._caller, PERMISSION_VERBS[verb], key, is_permitted)

        def done(result: Any) -> Any:
            report(True)
            return result

        def failed(failure: Failure) -> Failure:
            if failure.check(NotAuthorized) is not None:
                report(False)
            return failure

        return call(self._clerk).addCallbacks(done, failed)
