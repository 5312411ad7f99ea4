"""The clients of one run, and their Clerks."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, count
from math import inf
from typing import Any, Final

from twisted_kv.client.clerk import Clerk
from twisted_kv.operations.admin.backup_directory import Archive
from twisted_kv.simulation.checkers.checkers import (
    ARCHIVED,
    CALLS_RETURN,
    EVENTS,
    FAILURE_STAYS,
    KEYS_EXPIRE,
    LEASES,
    LOCKS,
    READ_YOUR_WRITES,
    SERIALIZABLE,
    WATCHES,
)
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.serializability import TransactionHistory
from twisted_kv.simulation.checkers.watched_changes import WatchedChanges
from twisted_kv.simulation.cluster.authenticated_clients import ANONYMOUS, ClientIdentity, authenticated_admin
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.runner.run_parameters import TIMEOUT_SECONDS_MAX, Shape
from twisted_kv.simulation.workloads.actor import Actor, ClientContext, IClerk, ReplaceableClerk
from twisted_kv.simulation.workloads.administrators import Administrator, CheckedControllerClerk
from twisted_kv.simulation.workloads.archive import ArchiveClient, ChainClient
from twisted_kv.simulation.workloads.bystanders import Bystander
from twisted_kv.simulation.workloads.coordination import (
    TTL_SECONDS,
    LeaseClient,
    LockClient,
    ProtectedResource,
    WatchingClient,
)
from twisted_kv.simulation.workloads.cross_shard import (
    ACCOUNTS,
    LISTS,
    BackupClient,
    BuyerClient,
    ListClient,
    RandomStepsClient,
    RangeClient,
    TransferClient,
)
from twisted_kv.simulation.workloads.fresh_keys import (
    CrossingClient,
    OtherRangeClient,
    PrefixDeletionClient,
    SnapshotClient,
)
from twisted_kv.simulation.workloads.keys import (
    FULL_MIX,
    LAB_MIX,
    BulkClient,
    Client,
    ExpiringKeyClient,
    LargeValueClient,
    RandomClient,
    ScanningClient,
    SharedKeys,
    ShortLivedKeyClient,
    SingleWriterClient,
    TransactionClient,
    with_reads,
)
from twisted_kv.simulation.workloads.queues import PARTITIONED_SHARE, JobRecords, QueueClient
from twisted_kv.simulation.workloads.topics import SHORT_KEEP_SHARE, EventRecords, TopicClient
from twisted_kv.simulation.workloads.users import UserWorkload
from twisted_kv.simulation.world.world import World, between, chance, one_of
from twisted_kv.state_machine.configuration import shard_of

SHARDS: Final = 10
SHARED_TAG: Final = "key0"
"""A hash tag that puts keys in the same shard as a key that all clients use."""
SHARED_HOST: Final = "clients"
"""The simulated host of the Clerk that all clients share, in runs that have one."""
WATCHED_PREFIXES: Final = ("", f"{{{SHARED_TAG}}}/")
LEASED_TAGS: Final = (SHARED_TAG, "key1", "key2")
SHORT_RUN_SHARE: Final = 0.4
"""The probability that a short run includes a given slow feature."""
OUTAGE_CHURN_SECONDS: Final = (0.3, 3.0)
"""The delay between configuration changes in a run with a lost destination.

Such a run is several times longer than the others, but should have about as many configurations.
"""
HOLDERS_MAX: Final = (1, 1, 2)

_CHECKERS: Final[dict[type, str]] = {
    ExpiringKeyClient: KEYS_EXPIRE,
    WatchingClient: WATCHES,
    LeaseClient: LEASES,
    LockClient: LOCKS,
    QueueClient: LOCKS,
    TopicClient: EVENTS,
    Bystander: FAILURE_STAYS,
    SnapshotClient: SERIALIZABLE,
    OtherRangeClient: WATCHES,
    CrossingClient: CALLS_RETURN,
    ArchiveClient: ARCHIVED,
}


def checker_of(actor: Any) -> str:
    """Return the name of the checker that reports the violations of a client."""
    return _CHECKERS.get(type(actor), READ_YOUR_WRITES)


class RunClients:
    """Creates and holds all clients of one run.

    Args:
        users: the user workload, or None if the cluster has no users.

    Attributes:
        callers: clients that call from the beginning.
        watchers: the callers that watch keys.
        administrators: clients that change the configuration.
        transactions: the history of cross-shard transactions.
        hosts: names of the hosts of all Clerks.
        clerks: Clerks that are closed and replaced during the run.
    """

    def __init__(
        self, world: World, cluster: Cluster, plan: Plan, shape: Shape, history: CallHistory, users: UserWorkload | None
    ) -> None:
        self._world = world
        self._cluster = cluster
        self._plan = plan
        self._shape = shape
        self._history = history
        self._users = users
        self._keys = SharedKeys(shape.keys)
        self._closing_random = world.random_for("closing")
        self._is_replacing = False
        self.clerks: list[ReplaceableClerk] = []
        self.hosts: list[str] = []
        self.transactions = TransactionHistory()
        self.callers: Sequence[Actor] = [
            *self._make_clients(),
            *self._choose(chain(self._make_scanning_clients(), self._make_coordinating_clients())),
            *(self._make_cross_shard_clients() if plan.shape.cross_shard else ()),
            *(self._make_fresh_key_clients() if plan.shape.fresh_keys else ()),
        ]
        self.watchers = [client for client in self.callers if isinstance(client, WatchingClient)]
        self.administrators = list(self._make_administrators())

    @property
    def all(self) -> Sequence[Any]:
        """All clients, including the ones that change users."""
        changing = self._users.actors if self._users is not None else ()
        return [*self.callers, *self.administrators, *changing]

    def start_replacing_clerks(self) -> None:
        """Close and replace Clerks from time to time."""
        self._is_replacing = True
        for clerks in self.clerks:
            self._replace_clerk_later(clerks)

    def stop_replacing_clerks(self) -> None:
        """Stop replacing Clerks."""
        self._is_replacing = False

    def _make_clients(self) -> Iterator[Client]:
        shape, world = self._shape, self._world
        mix = with_reads(FULL_MIX if shape.full_mix else LAB_MIX, shape.reads)
        kinds: list[Callable[..., Client]] = [SingleWriterClient] * shape.single_writer_clients + [
            partial(
                RandomClient,
                keys=self._keys,
                mix=mix,
                concurrent_calls=shape.concurrent_calls,
                conditional=shape.conditional,
            )
        ] * shape.random_clients
        kinds += [LargeValueClient] * shape.large_value_clients + [
            partial(ShortLivedKeyClient, tag=SHARED_TAG)
        ] * shape.short_lived_key_clients
        if shape.conditional:
            kinds.append(
                partial(
                    ExpiringKeyClient,
                    tag=SHARED_TAG,
                    drift=shape.knobs.drift,
                    jumped=lambda: world.clock.jumped_seconds,
                )
            )
        shared = self._make_clerk(SHARED_HOST, self._identity_of(0)) if shape.shared_clerk else None
        for number, kind in enumerate(kinds):
            name = f"client-{number}"
            clerk = shared or self._make_clerk(name, self._identity_of(number))
            yield kind(
                name,
                clerk,
                self._history,
                world.clock,
                world.random_for(name),
                timeout=self._timeout(number),
                cancels=shape.cancels,
            )

    def _make_scanning_clients(self) -> Iterator[Actor]:
        """Yield a client that reads pages of scans, and one with calls on many keys."""
        if self._users is None:
            yield ScanningClient(self._context("scanner"), self._history, self._keys)
            yield BulkClient(self._context("loader", 1), self._history, self._keys)

    def _choose(self, clients: Iterator[Actor]) -> Iterator[Actor]:
        """Yield all of the clients, or a random subset in a short run."""
        random = self._world.random_for("choice of clients")
        return (client for client in clients if not self._shape.is_short or chance(random, SHORT_RUN_SHARE))

    def _make_coordinating_clients(self) -> Iterator[Actor]:
        """Yield clients that use watches, leases, transactions over ranges, locks, a queue and a topic."""
        if not self._shape.coordination or self._users is not None:
            return
        model = self._cluster.checker.migrations.model
        for number, prefix in enumerate(WATCHED_PREFIXES):
            yield WatchingClient(self._context(f"watcher-{number}"), WatchedChanges(model, SHARDS, prefix), prefix)
        ahead = inf if "jump_clock" in self._plan.faults else self._shape.knobs.drift
        is_undisturbed = self._plan.has_no_faults and self._plan.churn_seconds is None
        yield LeaseClient(self._context("leaser"), [f"{{{tag}}}/leaser/" for tag in LEASED_TAGS], ahead, is_undisturbed)
        yield TransactionClient(self._context("ranger", 1), f"{{{SHARED_TAG}}}/ranges/")
        holders_max = one_of(self._world.random_for("locks"), HOLDERS_MAX)
        resource = ProtectedResource(self._world.clock, holders_max, ahead * max(TTL_SECONDS))
        # Two more clients than holders, so that one waiter can leave the queue before the other.
        for number in range(holders_max + 2):
            yield LockClient(self._context(f"holder-{number}"), "shared", resource)
        is_partitioned = chance(self._world.random_for("partitions"), PARTITIONED_SHARE)
        records = JobRecords(
            partial(ProtectedResource, self._world.clock, 1, ahead * max(TTL_SECONDS)),
            lambda: bool(model.rolled_back) if is_partitioned else shard_of(SHARED_TAG, SHARDS) in model.rolled_back,
            is_partitioned,
        )
        for number in range(2):
            yield QueueClient(self._context(f"worker-{number}"), SHARED_TAG, LEASED_TAGS[1], records)
        expires = chance(self._world.random_for("retention"), SHORT_KEEP_SHARE)
        events = EventRecords(lambda: bool(model.rolled_back), expires)
        for number in range(2):
            yield TopicClient(self._context(f"publisher-{number}", number), SHARED_TAG, LEASED_TAGS[1], events)

    def _make_cross_shard_clients(self) -> Iterator[Actor]:
        """Yield clients with transactions over several shards."""
        for number in range(2):
            yield ListClient(self._context(f"lister-{number}", number), self.transactions)
            yield TransferClient(self._context(f"payer-{number}", number + 1), self.transactions)
            yield RandomStepsClient(self._context(f"stepper-{number}", number + 2), self.transactions, self._keys)
            yield RangeClient(self._context(f"booker-{number}", number), self.transactions)
        yield BuyerClient(self._context("buyer"), self.transactions)
        controllers = partial(self._cluster.endpoints, CONTROLLERS)
        if self._plan.shape.bystanders:
            yield Bystander(
                self._context("bystander"),
                self._cluster,
                lambda: self._world.reach("call beside a group that is down"),
                lambda: backups.is_taking,
            )
        model, path = self._cluster.checker.migrations.model, self._cluster.path
        context = self._context("archiver")
        archive = ArchiveClient(context, controllers, path, model, lambda: backups.take(), self._world.reach)
        is_archived = chance(self._world.random_for("archiving"), self._plan.shape.archived)

        def on_backup(written: Archive) -> None:
            self._world.reach("backup during transactions")
            if is_archived:
                archive.add_backup(written)

        backups = BackupClient(self._context("backup"), self.transactions, controllers, path, on_backup)
        yield backups
        if is_archived:
            yield from (archive, ChainClient(self._context("chain")))

    def _make_fresh_key_clients(self) -> Iterator[Actor]:
        """Yield clients that check the fast paths across groups."""
        yield SnapshotClient(self._context("snapshots"))
        yield PrefixDeletionClient(self._context("prefixes", 1))
        yield OtherRangeClient(self._context("ranges", 2))
        if self._plan.has_no_faults and self._plan.churn_seconds is None:
            yield CrossingClient(self._context("crossings"))

    def _context(self, name: str, number: int = 0) -> ClientContext:
        """Return the context of a client that makes its own Clerks. The number selects its timeout."""
        world = self._world
        return ClientContext(name, world.clock, world.random_for(name), self._clerk_maker(name), self._timeout(number))

    def _timeout(self, number: int) -> float:
        """Return the timeout of a client or an administrator."""
        timeouts = self._shape.timeouts
        return TIMEOUT_SECONDS_MAX if self._plan.has_no_faults else timeouts[number % len(timeouts)]

    def _identity_of(self, number: int) -> ClientIdentity:
        """Return the identity of a client."""
        return ANONYMOUS if self._users is None else self._users.identity_of(number)

    def _make_clerk(self, name: str, identity: ClientIdentity) -> IClerk:
        """Return a Clerk for a client. Its results are checked if the run has users."""
        made = self._make_unchecked_clerk(name, identity)
        return made if self._users is None else self._users.wrap_clerk(made, identity)

    def _make_unchecked_clerk(self, name: str, identity: ClientIdentity) -> IClerk:
        make = self._clerk_maker(name, identity)
        if self._shape.closing_seconds is None:
            return make()
        self.clerks.append(ReplaceableClerk(make))
        return self.clerks[-1]

    def _clerk_maker(self, name: str, identity: ClientIdentity = ANONYMOUS) -> Callable[[], Clerk]:
        """Return a function that creates a Clerk on a new host each time it is called."""
        names = (f"{name}~{number}" if number else name for number in count())

        def make() -> Clerk:
            self.hosts.append(next(names))
            return self._cluster.clerk(self.hosts[-1], identity)

        return make

    def _replace_clerk_later(self, clerks: ReplaceableClerk) -> None:
        """Close and replace this Clerk after some time, until the faults end."""
        assert self._shape.closing_seconds is not None
        seconds = between(self._closing_random, *self._shape.closing_seconds)
        self._world.clock.callLater(seconds, self._replace_clerk, clerks)

    def _replace_clerk(self, clerks: ReplaceableClerk) -> None:
        if self._is_replacing:
            clerks.replace()
            self._replace_clerk_later(clerks)

    def _make_administrators(self) -> Iterator[Administrator]:
        busy_keys = [*self._keys.names, *((*LISTS, *ACCOUNTS) if self._plan.shape.cross_shard else ())]
        busy_shards = sorted({shard_of(key, SHARDS) for key in busy_keys}) if self._shape.shard_moves else []
        for number in range(self._shape.administrators):
            name = f"churn-{number}"
            yield Administrator(
                CheckedControllerClerk(
                    self._cluster, name, ANONYMOUS if self._users is None else authenticated_admin(name)
                ),
                self._cluster.addresses,
                SHARDS,
                self._world.clock,
                self._world.random_for(name),
                OUTAGE_CHURN_SECONDS if self._shape.lost_phase else self._plan.churn_seconds or (0.0, 0.0),
                timeout=self._timeout(number),
                favourites=busy_shards,
            )
