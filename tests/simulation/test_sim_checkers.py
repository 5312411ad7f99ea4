"""Every checker can fail: for each one there is a fault that it must report.

The invariants of Raft are violated on single cores. For the other checkers, production code is patched in a short run.
"""

from functools import partial
from random import Random
from tempfile import TemporaryDirectory

import msgspec
import pytest
from twisted.internet.defer import Deferred, fail, succeed

from tests.scenarios.bank_cluster import STEPWISE
from tests.scenarios.joining_groups import JoiningGroups
from tests.simulation.core_harness import observed_core, observed_machine
from tests.simulation.seeded_errors import SEEDED_ERRORS
from tests.simulation.small_runs import SHORT
from tests.support.settings import knobs_with
from twisted_kv import Increment
from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.calls.attempts import Attempt
from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.coordination import locks
from twisted_kv.client.coordination.topics import Topic
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.consensus.raft import replication
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import Entry, HardState, Restored, TransferLeadership
from twisted_kv.errors import Unavailable
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.operations.placement import occupancy, rules
from twisted_kv.replica.handlers import long_work
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.log import checkpoints
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.replica.log.peer_messages import PeerMessenger
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.tasks import stale_copies
from twisted_kv.replica.tasks.exchanges import Exchanges
from twisted_kv.replica.tasks.quota_watch import QuotaWatch
from twisted_kv.replica.tasks.reconciler import NotReady
from twisted_kv.replica.tasks.shard_pulls import ShardPulls
from twisted_kv.simulation.checkers import checkers
from twisted_kv.simulation.checkers.checkers import CHECKERS, Violation
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.invariants import InvariantChecker, check_exactly_once
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import PLANS
from twisted_kv.simulation.runner import recovery, single_run
from twisted_kv.simulation.runner.core_run import CorePlan, run_cores
from twisted_kv.simulation.runner.hosts_run import HOSTS_PLAN, run_hosts
from twisted_kv.simulation.runner.neighbours_run import NEIGHBOURS_PLANS, run_neighbours
from twisted_kv.simulation.runner.overload_run import OverloadPlan, run_overload
from twisted_kv.simulation.runner.quotas_run import QUOTAS_PLAN, run_quotas
from twisted_kv.simulation.runner.single_run import run_seed
from twisted_kv.simulation.workloads import cross_shard, lost_destination
from twisted_kv.state_machine.claims import Claims
from twisted_kv.state_machine.controller import config_changes as changes
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    Claim,
    CreateCluster,
    Join,
    OpenAdminSession,
)
from twisted_kv.state_machine.group import client_requests
from twisted_kv.state_machine.group.client_requests import ClientRequests
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys import expiry
from twisted_kv.state_machine.keys.journal import Cause
from twisted_kv.state_machine.keys.quota_meters import ShardMeter
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.sessions import Sessions
from twisted_kv.state_machine.shards import migration
from twisted_kv.state_machine.shards.migration import ChunkReceived, Leaving, Pulling
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.state_machine.slices import returning
from twisted_kv.state_machine.users import Users
from twisted_kv.storage import data_store
from twisted_kv.storage.log_store import LogStore
from twisted_kv.storage.sqlite_file import connect
from twisted_kv.transport.chunks import Uploads


@pytest.fixture(autouse=True)
def clear_logged_faults(logged_errors):
    """Injected faults are logged; ``run_seed`` checks the log itself."""
    yield
    logged_errors.clear()


def test_a_violation_needs_a_known_checker():
    with pytest.raises(AssertionError, match="is no checker"):
        Violation("rumour", "x")


@pytest.mark.long
@pytest.mark.parametrize("checker", CHECKERS)
def test_each_checker_can_fail(checker, monkeypatch):
    """A checker that cannot fail proves nothing."""
    found = FAULTS[checker](monkeypatch)
    assert checker in {violation.checker for violation in found}, found


# ── invariants of Raft, on real cores ──────────────────────────────────────────────────────────────


def core(checker, node=1, voters=(1,), term=1, entries=()):
    """Return a watched core of group 1 with this state on disk."""
    restored = Restored(HardState(term, 0), entries=tuple(entries))
    return observed_core(RaftNode(node, frozenset(voters), restored, Random(node)), checker, node)


def process(watched):
    """Execute each Ready of a core."""
    while (ready := watched.ready()) is not None:
        watched.advance(ready)


def lead(watched):
    """Let a core that is alone in its group become leader."""
    for _ in range(20):
        watched.tick()
    process(watched)
    return watched


def two_leaders(monkeypatch):
    checker = InvariantChecker()
    lead(core(checker, 1, (1,)))
    lead(core(checker, 2, (2,)))
    return checker.violations


def leader_that_changes_its_log(monkeypatch):
    checker = InvariantChecker()
    leader = lead(core(checker))
    leader.propose(b"x")
    process(leader)
    log = leader._core.log
    forged = [Entry(log.last, log.last_term, (b"y",))]
    log._entries[-1:] = forged
    checker.check_core(1, leader._core, "g1-1")
    return checker.violations


def diverged_logs(monkeypatch):
    checker = InvariantChecker()
    for node, command in ((1, b"x"), (2, b"y")):
        watched = core(checker, node, (1, 2, 3), 1, [Entry(1, 1, (command,))])
        checker.check_core(1, watched._core, f"g1-{node}")
    return checker.violations


def leader_without_committed_entries(monkeypatch):
    checker = InvariantChecker()
    first = lead(core(checker, 1, (1,)))
    first.propose(b"x")
    process(first)
    # Alone in its group, a core with an older log wins an election that it should not win.
    lead(core(checker, 2, (2,), term=5))
    return checker.violations


def two_entries_at_one_index(monkeypatch):
    checker = InvariantChecker()
    checker.on_committed(1, Entry(1, 1, (b"x",)), "g1-1")
    checker.on_committed(1, Entry(1, 2, (b"x",)), "g1-2")
    return checker.violations


# ── cores alone ────────────────────────────────────────────────────────────────────────────────────


def run_patched_cores(monkeypatch, *patch):
    monkeypatch.setattr(*patch)
    reports = (run_cores(seed, CorePlan("cores", turns=(200,), times=(1,))) for seed in range(1, 41))
    return next((report.violations for report in reports if report.violations), ())


def commit_unsaved_entries(monkeypatch):
    return run_patched_cores(monkeypatch, replication, "committed_index", lambda acked, voters: max(acked.values()))


# ── whole clusters with a fault in the production code ─────────────────────────────────────────────


def run(monkeypatch, plan, seeds=range(1, 7), besides=(), **shape):
    """Return the violations of the first run that has any, besides those of some checkers."""
    monkeypatch.setattr(single_run, "draw_shape", lambda random, plan: msgspec.structs.replace(SHORT, **shape))
    for seed in seeds:
        report = run_seed(seed, PLANS[plan])
        if any(violation.checker not in besides for violation in report.violations):
            return report.violations
    return ()


def lose_saved_entries(monkeypatch):
    """After a restart, the entries of the last save are missing."""
    restore = LogStore.restore

    def restored(self):
        found = restore(self)
        return msgspec.structs.replace(found, entries=found.entries[:-1])

    monkeypatch.setattr(LogStore, "restore", restored)
    return run(monkeypatch, "calm", ending="the power fails", log_bytes_max=1 << 20, seconds=1.0)


def answer_before_saving(monkeypatch):
    process = Replica._process

    def early(self, ready):
        self._messenger.send(ready.messages)
        process(self, ready)

    monkeypatch.setattr(Replica, "_process", early)
    return run(monkeypatch, "calm", seconds=1.0)


def leave_rows_out(monkeypatch):
    """A checkpoint lacks rows of its index."""
    slices = checkpoints.slices
    monkeypatch.setattr(checkpoints, "slices", lambda *given: (rows[1:] for rows in slices(*given)))
    return run(monkeypatch, "crashes", log_bytes_max=300)


def let_readers_write(monkeypatch):
    monkeypatch.setattr(data_store, "open_reader", lambda path: connect(path, "rw"))
    return run(monkeypatch, "rows", log_bytes_max=300)


def have_different_digests(monkeypatch):
    monkeypatch.setattr(GroupMachine, "digest", lambda self: id(self))
    return run(monkeypatch, "calm", seconds=1.0)


def serve_a_frozen_shard(monkeypatch):
    turn = ShardTable.set_state

    def turned(self, shard, copy, num, state):
        served = self.serving.get(shard)
        turn(self, shard, copy, num, state)
        if isinstance(state, Leaving) and served is not None:
            self.serving[shard] = served

    monkeypatch.setattr(ShardTable, "set_state", turned)
    return run(monkeypatch, "churn")


def serve_nothing_while_a_shard_moves(monkeypatch):
    write = ClientRequests.write

    def wrote(self, command):
        if not any(type(copy.state) in migration.BLOCKING_STATES for copy in self.shard_table):
            return write(self, command)
        return returning(tuple(self._wrong_group(shard) for shard in [0] * len(command.operations)))

    monkeypatch.setattr(ClientRequests, "write", wrote)
    return run(monkeypatch, "churn")


def install_chunks_in_any_order(monkeypatch):

    def goes_on(state, event):
        return Pulling(state.source, state.endpoints, state.chunk + 1, event.cursor, event.caught_up)

    monkeypatch.setitem(migration.TRANSITIONS, (Pulling, ChunkReceived), goes_on)
    return run(monkeypatch, "echoes", seconds=6.0, shard_moves=True, knobs=knobs_with(chunk_bytes=100))


def let_everybody_write(monkeypatch):
    """Permissions are checked where an operation is applied."""
    monkeypatch.setattr(client_requests, "check_permissions", lambda users, operation, caller: returning(None))
    return run(monkeypatch, "rights")


def adopt_old_users(monkeypatch):
    """An old table of users restores removed permissions."""
    adopt = GroupMachine._adopt_users

    def adopted(self, command):
        self.group_state.users = Users(-1)
        return adopt(self, command)

    monkeypatch.setattr(GroupMachine, "_adopt_users", adopted)
    return run(monkeypatch, "rights")


def leave_deletions_out(monkeypatch):
    """Keys that are deleted while their shard is copied remain at the new owner."""
    install = Shard.install

    def without_deletions(batch):
        return batch._replace(values={name: value for name, value in batch.values.items() if value is not None})

    monkeypatch.setattr(Shard, "install", lambda self, batches: install(self, map(without_deletions, batches)))
    return run(
        monkeypatch, "moves", shard_moves=True, full_mix=True, knobs=knobs_with(chunk_bytes=100, inline_bytes=-1)
    )


def log_writes_of_other_groups(monkeypatch):
    monkeypatch.setattr(GroupMachine, "wrong_group_outcomes", lambda self, command: None)
    return run(monkeypatch, "churn")


def reuse_a_session_id(monkeypatch):
    lost = KeyRouter.on_session_lost

    def session_lost(self, session):
        nonce = self._nonce
        lost(self, session)
        self._nonce = nonce

    monkeypatch.setattr(KeyRouter, "on_session_lost", session_lost)
    return run(
        monkeypatch, "sessions", random_clients=4, keys=1, knobs=knobs_with(sessions_max=2, session_period_ms=1500)
    )


def move_all_shards(monkeypatch):
    """Most shards move when a group joins or leaves."""

    def spread(shards, gids):
        order = sorted(gids) or [0]
        return tuple(order[shard % len(order)] for shard in range(len(shards)))

    monkeypatch.setattr(changes, "rebalance", spread)
    return run(monkeypatch, "churn", groups={100: 3, 101: 3, 102: 3})


def let_the_last_claim_win(monkeypatch):
    monkeypatch.setattr(Claims, "claim", lambda self, gid, joined, identity: identity)
    checker = InvariantChecker()
    machine = observed_machine(ControllerMachine(), checker, 0, "ctl-1")
    joins = AdminCommand(1, 1, 1, Join(((7, ("sim:x",)),)))
    commands = (
        CreateCluster("c", 4, 100),
        OpenAdminSession(bytes(16)),
        joins,
        Claim(7, 1, "first"),
        Claim(7, 1, "second"),
    )
    for index, command in enumerate(commands, 1):
        machine.apply(index, CONTROLLER_COMMANDS.encode(command))
    return checker.violations


def show_an_old_configuration(monkeypatch):
    query = ControllerClerk.query
    monkeypatch.setattr(ControllerClerk, "query", lambda self, num, *, timeout: query(self, 0, timeout=timeout))
    return run(monkeypatch, "calm", seconds=1.0)


def call_a_change_refused(monkeypatch):
    join = ControllerClerk.join

    def joined(self, groups, *, timeout):
        def lie(_):
            raise Unavailable("nobody knows")

        return join(self, groups, timeout=timeout).addCallback(lie)

    monkeypatch.setattr(ControllerClerk, "join", joined)
    return run(monkeypatch, "calm", seconds=1.0)


def return_a_change_too_few(monkeypatch):
    take = KeyWatch._take
    monkeypatch.setattr(
        KeyWatch, "_take", lambda self, page: take(self, msgspec.structs.replace(page, changes=page.changes[1:]))
    )
    return run(monkeypatch, "calm", seconds=1.0, coordination=True)


def believe_in_leases_without_renewing_them(monkeypatch):
    async def renew(self, part, now):
        part.renewed_at, part.is_renewing = now, False

    monkeypatch.setattr(Lease, "_renew", renew)
    return run(monkeypatch, "calm", seconds=8.0, coordination=True)


def delete_keys_early(monkeypatch):
    change = expiry.ExpiryTable.set
    monkeypatch.setattr(
        expiry.ExpiryTable,
        "set",
        lambda self, name, ttl_ms, *more, **named: change(self, name, ttl_ms // 20, *more, **named),
    )
    return run(monkeypatch, "calm", seconds=8.0, conditional=0.5)


def overlook_earlier_holders(monkeypatch):
    read = locks.read_position

    async def read_without_others(*arguments):
        return (await read(*arguments))._replace(before=[])

    monkeypatch.setattr(locks, "read_position", read_without_others)
    return run(monkeypatch, "calm", coordination=True)


def skip_the_first_event(monkeypatch):
    """Readers start after the first event."""
    follow = Topic.follow
    monkeypatch.setattr(Topic, "follow", lambda self, after: follow(self, 1 if after == "0" else after))
    return run(monkeypatch, "calm", coordination=True)


def scan_an_unwritten_key(monkeypatch):
    scan = Clerk.scan
    more = msgspec.structs.replace

    def scanned(self, *arguments, timeout):
        def shown(chunk):
            return more(chunk, keys=(*chunk.keys, "~"), values=(*chunk.values, "x"))

        return scan(self, *arguments, timeout=timeout).addCallback(shown)

    monkeypatch.setattr(Clerk, "scan", scanned)
    return run(monkeypatch, "calm", seconds=1.0)


def break_in_apply(monkeypatch):
    apply = GroupMachine.apply_in_slices

    def applied(self, index, command):
        assert index != 20, "injected error"
        return apply(self, index, command)

    monkeypatch.setattr(GroupMachine, "apply_in_slices", applied)
    return run(monkeypatch, "calm", seconds=1.0)


def break_a_handler(monkeypatch):
    monkeypatch.setattr(GroupHandlers, "read", lambda self, body: 1 / 0)
    return run(monkeypatch, "calm", seconds=1.0)


def forget_sessions(monkeypatch):
    """A retry is executed again. The model also notices a repeated put, which no client can see."""
    monkeypatch.setattr(Sessions, "recall", lambda *_: None)
    monkeypatch.setattr(Sessions, "record", lambda *_: None)
    return run(monkeypatch, "lossy", besides=[checkers.MATCHES_MODEL], single_writer_clients=3)


def first_violations(plan, runs=6):
    reports = (run_seed(seed, PLANS[plan]) for seed in range(1, runs + 1))
    return next((report.violations for report in reports if report.violations), ())


def read_keys_one_by_one(monkeypatch):
    """Each read of a function is linearizable, but together they see half of a transaction.

    All clients use the accounts, so that a transfer often falls between two reads.
    """
    for client in cross_shard.CrossShardClient.__subclasses__():
        monkeypatch.setattr(client, "_transact", cross_shard.TransferClient._transact)
    monkeypatch.setattr(Attempt, "is_of_one_moment", True)
    return first_violations("transactions")


def label_parts_with_the_local_stamp(monkeypatch):
    """A state of the archive has the coordinator's part of a transaction, but not the parts that were locked."""
    attributing = Cause.attributing
    monkeypatch.setattr(Cause, "attributing", lambda self, work, user, name, *_: attributing(self, work, user, name))
    return first_violations("archives")


def lock_keys_for_a_group_that_is_down(monkeypatch):
    """Every batch has parts for a group that is down, and keeps its other locks for long while it waits for it."""
    draw = single_run.draw_shape

    def draw_patient(random, plan):
        shape = draw(random, plan)
        knobs = shape.knobs.changed(patience_seconds=2.0)
        return msgspec.structs.replace(shape, knobs=knobs)

    monkeypatch.setattr(single_run, "draw_shape", draw_patient)
    monkeypatch.setattr(Exchanges, "silence_of", lambda self, gid: "")
    return first_violations("outages", runs=24)  # about every second run finds this fault


def never_ask_a_source(monkeypatch):
    """A Clerk keeps trying the dead owner of a shard, which the operator removes late."""
    monkeypatch.setattr(single_run, "LostDestination", partial(lost_destination.LostDestination, delays=(30.0,)))
    monkeypatch.setattr(KeyRouter, "_ask_sources", lambda self, shards: None)
    return run(monkeypatch, "calm", groups={100: 1, 101: 1, 102: 1}, lost_phase="ordered")


def forget_the_revision_floor(monkeypatch):
    """The shards of an abandoned group start again at a low revision."""
    monkeypatch.setattr(stale_copies.StaleCopies, "_find_floor", lambda *_: succeed(2))
    return run(monkeypatch, "calm", groups={100: 1, 101: 1, 102: 1}, lost_phase="serving")


def keep_open_transactions(monkeypatch):
    """A rescued shard resumes a transaction that the abandoned group has committed."""
    monkeypatch.setattr(stale_copies, "_without_retries", lambda run: [run])
    with TemporaryDirectory() as path:
        store = JoiningGroups(path, [100, 101, 102], shards=6, members=1, knobs=knobs_with(**STEPWISE))
        shards = store.join(100, 101, 102).shards
        steps = [Increment(store.key(shards.index(gid))) for gid in (100, 101)]
        store.partition(100, 101)
        store.cluster.clerk("payer").transact((), steps, timeout=60).addErrback(lambda _: None)
        store.wait_until(store.machine(100).cross_shard.coordinated)
        store.move(shards.index(100), 102)
        store.wait_until(lambda: shards.index(100) in store.machine(102).serving)
        store.partition(100, 102)
        store.wait(1)
        store.cluster.lose_group(102)
        store.cluster.hub.heal()
        store.abandon(102)
        store.wait(10)
        store.close()
    return store.cluster.checker.violations


def do_work_in_one_slice(monkeypatch):
    plan = msgspec.structs.replace(NEIGHBOURS_PLANS["range-deletion"], slice_work=1 << 60)
    return run_neighbours(1, plan).violations


def never_send_a_snapshot(monkeypatch):
    monkeypatch.setattr(Checkpoints, "install_snapshot", lambda *_: None)
    return run_neighbours(1, NEIGHBOURS_PLANS["returning-member"]).violations


def give_permits_to_all(monkeypatch):
    monkeypatch.setattr(long_work, "_full_lanes", lambda *_: [])
    return run_overload(1, OverloadPlan("overload", ("one group",))).violations


def count_no_deletions(monkeypatch):
    on_write = ShardMeter.on_write
    monkeypatch.setattr(
        ShardMeter, "on_write", lambda self, key, size, is_stored: on_write(self, key, max(size, 0), is_stored)
    )
    return run_quotas(1, QUOTAS_PLAN).violations


def exhaust_no_quota(monkeypatch):
    log = QuotaWatch._log
    monkeypatch.setattr(QuotaWatch, "_log", lambda self, exhausted, before: log(self, (), before))
    return run_quotas(1, QUOTAS_PLAN).violations


def evict_any_key(monkeypatch):
    monkeypatch.setattr(QuotaIndex, "may_evict", lambda self, key: True)
    monkeypatch.setattr(QuotaIndex, "evictable_ranges", lambda self, id_: [("", None)])
    return run_quotas(1, QUOTAS_PLAN).violations


def change_what_is_read(monkeypatch):
    get = Clerk.get
    garbled = lambda value: f"{value}?"  # noqa: E731
    monkeypatch.setattr(Clerk, "get", lambda *args, **named: get(*args, **named).addCallback(garbled))
    return run(monkeypatch, "calm", seconds=1.0)


def store_a_token_twice(monkeypatch):
    history = CallHistory()
    history.succeeded(history.begin("a", "append", "k", "<1>", 0.0), None)
    return check_exactly_once(history, {"k": "<1><1>"})


def give_up_searching(monkeypatch):
    monkeypatch.setattr(single_run, "findings", partial(single_run.findings, steps_max=1))
    return run(monkeypatch, "calm", seconds=1.0)


def lose_an_acknowledged_token(monkeypatch):
    history = CallHistory()
    history.succeeded(history.begin("a", "append", "k", "<1>", 0.0), None)
    return check_exactly_once(history, {"k": ""})


def lose_calls(monkeypatch):
    monkeypatch.setattr(Clerk, "append", lambda *_, **__: Deferred())
    return run(monkeypatch, "calm", seconds=1.0)


def leave_hosts_unused(monkeypatch):
    monkeypatch.setattr(rules._Improvement, "_spread_servers", lambda self: None)
    monkeypatch.setattr(occupancy, "_groups_allowed", lambda hosts, copies, slots: 1)
    return next(report.violations for seed in range(1, 21) if (report := run_hosts(seed, HOSTS_PLAN)).violations)


def give_up_replacing_servers(monkeypatch):
    monkeypatch.setattr(MemberAdmin, "replace", lambda self, *_: fail(RuntimeError("neither added nor removed")))
    return run(monkeypatch, "members", seconds=4.0, replacements=True)


def refuse_to_read(monkeypatch):
    get = Clerk.get

    def got(self, key, default="", *, timeout=10.0):
        if timeout == recovery.RECOVERY_SECONDS:
            return fail(Unavailable("closed for today"))
        return get(self, key, default, timeout=timeout)

    monkeypatch.setattr(Clerk, "get", got)
    return run(monkeypatch, "calm", seconds=1.0)


def never_delete_a_copy(monkeypatch):
    """A shard that has moved is never deleted by its old group."""

    async def ask_drop(self, chore):
        raise NotReady

    monkeypatch.setattr(ShardPulls, "delete_at_source", ask_drop)
    return run(monkeypatch, "churn")


def hand_over_all_the_time(monkeypatch):
    tick = Replica._tick
    ticks = {}

    def ticked(self):
        tick(self)
        ticks[self] = ticks.get(self, 0) + 1
        if self.is_leader and ticks[self] % 30 == 0:
            self.step(TransferLeadership())

    monkeypatch.setattr(Replica, "_tick", ticked)
    return run(monkeypatch, "lossy", seconds=1.0)


def send_everything_four_times(monkeypatch):
    post = PeerMessenger.send
    monkeypatch.setattr(PeerMessenger, "send", lambda self, messages: [post(self, messages) for _ in range(4)])
    return run(monkeypatch, "lossy", seconds=1.0)


def fail_some_calls(monkeypatch):
    calls = iter(range(1_000_000))
    put = Clerk.append

    def appended(self, key, value, *, timeout=10.0):
        return fail(Unavailable("out")) if next(calls) % 7 == 6 else put(self, key, value, timeout=timeout)

    monkeypatch.setattr(Clerk, "append", appended)
    return run(monkeypatch, "calm", seconds=1.0)


def fail_to_end_the_faults(monkeypatch):
    def calm(self):
        raise LookupError("no")

    monkeypatch.setattr(Nemesis, "calm", calm)
    return run(monkeypatch, "calm", seconds=1.0)


def keep_buffers_of_transfers(monkeypatch):
    monkeypatch.setattr(Uploads, "_release", lambda self, upload: None)
    return run(monkeypatch, "calm", wire=True, knobs=knobs_with(part_bytes=150))


FAULTS = {
    **SEEDED_ERRORS,
    checkers.ONE_LEADER: two_leaders,
    checkers.APPEND_ONLY: leader_that_changes_its_log,
    checkers.LOG_MATCHING: diverged_logs,
    checkers.LEADER_COMPLETENESS: leader_without_committed_entries,
    checkers.STATE_MACHINE_SAFETY: two_entries_at_one_index,
    checkers.SAVED_BEFORE_SENT: answer_before_saving,
    checkers.NOT_FORGOTTEN: lose_saved_entries,
    checkers.AS_WRITTEN: leave_rows_out,
    checkers.ONE_WRITER: let_readers_write,
    checkers.ON_MAJORITY: commit_unsaved_entries,
    checkers.EQUAL_DIGESTS: have_different_digests,
    checkers.ONE_OWNER: serve_a_frozen_shard,
    checkers.MATCHES_MODEL: serve_nothing_while_a_shard_moves,
    checkers.PERMISSIONS: let_everybody_write,
    checkers.USER_TABLES: adopt_old_users,
    checkers.MIGRATION_ORDER: install_chunks_in_any_order,
    checkers.COMPLETE_COPY: leave_deletions_out,
    checkers.USEFUL_LOG_ENTRY: log_writes_of_other_groups,
    checkers.NEW_SESSION_ID: reuse_a_session_id,
    checkers.NO_UNEXPECTED_STOP: break_in_apply,
    checkers.LOGGED_FAILURES: break_in_apply,
    checkers.HANDLER_ERRORS: break_a_handler,
    checkers.CONFIGURATIONS: move_all_shards,
    checkers.FIRST_CLAIM: let_the_last_claim_win,
    checkers.NEWEST_CONFIGURATION: show_an_old_configuration,
    checkers.CHANGED_ONCE: call_a_change_refused,
    checkers.LINEARIZABLE: forget_sessions,
    checkers.SERIALIZABLE: read_keys_one_by_one,
    checkers.ARCHIVED: label_parts_with_the_local_stamp,
    checkers.FAILURE_STAYS: lock_keys_for_a_group_that_is_down,
    checkers.LIGHT_CALLS: do_work_in_one_slice,
    checkers.UNFROZEN_AVAILABLE: never_ask_a_source,
    checkers.REVISIONS_GROW: forget_the_revision_floor,
    checkers.DECIDED_ONCE: keep_open_transactions,
    checkers.LARGE_WORK_ENDS: never_send_a_snapshot,
    checkers.ALL_ADVANCE: give_permits_to_all,
    checkers.QUOTA_ACCOUNTING: count_no_deletions,
    checkers.QUOTAS_ENFORCED: exhaust_no_quota,
    checkers.EVICTIONS: evict_any_key,
    checkers.EXACTLY_ONCE: store_a_token_twice,
    checkers.READ_YOUR_WRITES: change_what_is_read,
    checkers.DECIDED: give_up_searching,
    checkers.DURABLE: lose_an_acknowledged_token,
    checkers.SCAN_RESULTS: scan_an_unwritten_key,
    checkers.WATCHES: return_a_change_too_few,
    checkers.LEASES: believe_in_leases_without_renewing_them,
    checkers.KEYS_EXPIRE: delete_keys_early,
    checkers.LOCKS: overlook_earlier_holders,
    checkers.EVENTS: skip_the_first_event,
    checkers.CALLS_RETURN: lose_calls,
    checkers.SERVERS_REPLACED: give_up_replacing_servers,
    checkers.PLACEMENT: leave_hosts_unused,
    checkers.READABLE: refuse_to_read,
    checkers.SETTLES: never_delete_a_copy,
    checkers.ONE_ELECTION: hand_over_all_the_time,
    checkers.LITTLE_IDLE_TRAFFIC: send_everything_four_times,
    checkers.NO_LEAKS: keep_buffers_of_transfers,
    checkers.NO_FAILED_CALLS: fail_some_calls,
    checkers.RUN_COMPLETED: fail_to_end_the_faults,
}
