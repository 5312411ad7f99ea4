"""Mass deletions and restores appear in the log, and routine deletions cannot flood it."""

from base64 import b64encode

import pytest
from twisted.internet.defer import gatherResults
from twisted.logger import Logger, formatEvent

from tests.listeners.etcd.etcd_server import EtcdTestServer
from tests.operations.admin.test_restore import no_preparation, take_backup
from tests.support.handler_context import context_of
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import NotAuthorized
from twisted_kv.operations.admin.restore import restore
from twisted_kv.operations.admin.restore_comparison import KeySelection
from twisted_kv.replica.handlers import deletion_log
from twisted_kv.replica.handlers.deletion_counts import DeletedKeys
from twisted_kv.replica.handlers.deletion_log import BURST_LINES, SUMS_MAX, DeletionLog
from twisted_kv.simulation.cluster.authenticated_clients import authenticated_user
from twisted_kv.state_machine.commands import RestoreReport
from twisted_kv.state_machine.key_shards import shard_of

pytestmark = pytest.mark.slow

KEYS = [f"app/cart/secret{number}" for number in range(600)]

LONG = pytest.mark.knobs(long_keys=40, many_steps=10)


@pytest.fixture
def events(monkeypatch):
    logged = []
    monkeypatch.setattr(deletion_log, "_log", Logger(observer=logged.append))
    return logged


@pytest.fixture
def cluster(knobs):
    with InspectedCluster(groups=2, members=1, controllers=1, shards=4, knobs=knobs) as made:
        yield made


@pytest.fixture
def clerk(cluster):
    prefixes = ["app/", "queue/"]
    cluster.run(cluster.controller_clerk().set_user("app", reads=prefixes, writes=prefixes))
    cluster.pass_time(2)
    made = cluster.plain_clerk("app", authenticated_user("app"))
    cluster.run(made.put_many(dict.fromkeys(KEYS, "x")))
    return made


def deletions(events):
    return [(each["prefix"], each["count"]) for each in events]


CALLS = {
    "prefix": (lambda clerk: clerk.delete_prefix("app/ca"), "app/ca", 2),
    "many": (lambda clerk: clerk.delete_many([*KEYS, "app/cart/absent"]), "app/cart/", 2),
    "atomic": (lambda clerk: clerk.delete_many([*KEYS, "app/absent"], atomic=True), "app/cart/", 1),
}


@pytest.mark.parametrize(
    "name", [*CALLS, *[pytest.param(name, marks=LONG, id=f"long {name}") for name in ("prefix", "atomic")]]
)
def test_a_call_is_logged_once_per_group(cluster, clerk, events, name):
    call, prefix, lines = CALLS[name]
    assert cluster.run(call(clerk)) == len(KEYS)
    cluster.pass_time(2)
    assert [(each["caller"], each["prefix"]) for each in events] == [("user:app", prefix)] * lines
    assert sum(each["count"] for each in events) == len(KEYS)


@pytest.mark.parametrize("name", CALLS)
def test_retries_are_not_counted_again(cluster, clerk, events, name):
    cluster.network(duplicates=0.9)
    cluster.run(CALLS[name][0](clerk))
    cluster.pass_time(2)
    assert sum(each["count"] for each in events) == len(KEYS)


def test_a_restart_does_not_log_a_deletion_again(cluster, clerk, events):
    cluster.run(cluster.clerk().delete_prefix("", everything=True))
    cluster.pass_time(2)
    cluster.kill(*cluster.groups[100])
    cluster.restart(*cluster.groups[100])
    assert cluster.run(clerk.count()) == 0
    cluster.pass_time(2)
    assert [(each["caller"], each["prefix"]) for each in events] == [("anonymous", "")] * 2


def test_small_empty_and_rejected_deletions_are_not_logged(cluster, clerk, events):
    cluster.run(clerk.delete_many(KEYS[:99]))
    cluster.run(clerk.delete_prefix("app/absent/"))
    with pytest.raises(NotAuthorized):
        cluster.run(clerk.delete_prefix("a"))
    pages = [f"app/list\uffff{number}" for number in range(600)]
    cluster.run(clerk.put_many(dict.fromkeys(pages, "")))
    cluster.run(clerk.delete_many(pages))
    cluster.pass_time(2)
    assert not events


@pytest.mark.parametrize("is_long", [False, pytest.param(True, marks=LONG)])
def test_revoking_a_lease_is_logged_with_its_keys_in_all_shards(cluster, clerk, events, is_long):
    lease = cluster.run(clerk.lease(600))
    cluster.run(gatherResults([clerk.put(key, "x", lease=lease) for key in KEYS[:300]]))
    cluster.network(duplicates=0.9)
    cluster.run(lease.revoke())
    cluster.pass_time(2)
    assert [(each["caller"], each["prefix"]) for each in events] == [("user:app", None)] * 2
    assert all("keys by revoking a lease in group" in formatEvent(each) for each in events)
    assert sum(each["count"] for each in events) == 300


def test_revoking_many_small_leases_is_not_logged(cluster, clerk, events):
    leases = {key: cluster.run(clerk.lease(600)) for key in KEYS[:300]}
    cluster.run(gatherResults([clerk.put(key, "x", lease=lease) for key, lease in leases.items()]))
    cluster.run(gatherResults([lease.revoke() for lease in leases.values()]))
    cluster.pass_time(2)
    assert cluster.run(clerk.count()) == 300 and not events


def test_clearing_a_queue_is_logged(cluster, clerk, events):
    cluster.run(clerk.queue("mail").put("job"))
    keys = cluster.run(clerk.count("queue/"))
    cluster.run(clerk.queue("mail").clear())
    cluster.pass_time(2)
    assert deletions(events) == [("queue/{mail}/", keys)]


@pytest.mark.parametrize("prev_kv", [False, True])
def test_only_the_executed_range_of_an_etcd_transaction_is_logged(events, prev_kv):
    def deletion(start, end):
        bounds = {"key": b64encode(start).decode(), "range_end": b64encode(end).decode()}
        return [{"request_delete_range": bounds | {"prev_kv": prev_kv}}]

    server = EtcdTestServer()
    for key in ("/pods/a1", "/pods/a2", "/pods/b", "z"):
        server.put(key)
    is_absent = {"key": "eg==", "target": "VERSION", "version": 0}
    inner = {"compare": [is_absent], "success": deletion(b"z", b"zz"), "failure": deletion(b"/pods/a1", b"/pods/a3")}
    server.ask("/v3/kv/txn", success=[{"request_txn": inner}])
    server.run(2)
    assert deletions(events) == [("{etcd:default}/pods/", 2)]


def test_a_restore_is_logged_when_it_starts_and_finishes(cluster, clerk, events, tmp_path):
    archive, configuration = take_backup(cluster, tmp_path / "backup"), cluster.run(clerk.configuration())
    cluster.run(clerk.put_many(dict.fromkeys([*KEYS[:2], "app/added"], "wrong")))
    selection = KeySelection(["app/"])
    cluster.run(restore(clerk, configuration, archive, "replace", 5, print, no_preparation, selection=selection))
    common = "by user:app under ['app/'] from the backup of '2026-01-01T00:00:00Z': 2 keys"
    assert [*map(formatEvent, events)] == [
        f"Restore started {common} to write, 1 to delete",
        f"Restore finished {common} written, 1 deleted",
    ]


def test_restore_reports_need_write_permission_and_are_rate_limited(cluster, clerk, events):
    def report(sender):
        cluster.run(sender.router.report_restore(RestoreReport("started", "", (), 0, 0), 10))

    report(cluster.plain_clerk("guest", authenticated_user("guest")))
    assert not events
    for _ in range(BURST_LINES + 5):
        report(clerk)
    assert len(events) == BURST_LINES


class Member:
    def __init__(self):
        context = context_of(lambda: None)
        self.log, self.clock, self.stop = DeletionLog(context), context.long_polls.clock, context.long_polls.close

    def delete(self, name, count, seconds, is_range=True):
        self.log.add("user:app", DeletedKeys(count, name, name, is_range), self.clock.seconds())
        self.clock.advance(seconds)


def test_routine_deletions_neither_flood_the_log_nor_hide_a_large_one(events):
    member = Member()
    for number in range(1000):
        member.delete(f"cart/{number}/", 5000 if number == 700 else 3, 0.05)
        assert len(member.log._sums) <= SUMS_MAX
    assert ("cart/700/", 5000) in deletions(events) and len(events) <= BURST_LINES + 5
    member.clock.pump([1] * 80)
    assert not member.clock.getDelayedCalls()
    member.delete("last/", 1, 2)
    assert len(events) + sum(each["suppressed"] for each in events) == 1001


def test_a_steady_rate_is_logged_once_a_minute_and_only_if_it_is_high(events):
    member = Member()
    for _ in range(260):
        member.delete("slow/key", 20, 0, is_range=False)
        member.delete("fast/key", 60, 0.5, is_range=False)
    assert deletions(events) == [("fast/", 7200)] * 2 and events[1]["seconds"] == 60


def test_a_stopping_member_logs_at_once_and_escapes_the_prefix(events):
    member = Member()
    member.delete("{a}\n\x1b" + "b" * 200, 4, 0.1)
    member.stop()
    assert [*map(formatEvent, events)] == [
        rf"Mass deletion: user:app deleted 4 keys under '{{a}}\n\x1b{'b' * 95}' in group 7, starting 1 s ago"
    ]
    assert not member.clock.getDelayedCalls()


def test_the_restore_of_a_tagged_prefix_needs_no_other_group(cluster, events):
    clerk = cluster.clerk()
    owners = cluster.run(clerk.configuration()).shards
    prefix = next(tag for number in range(99) if owners[shard_of(tag := f"{{{number}}}", len(owners))] != owners[0])
    cluster.kill(*cluster.groups[owners[0]])
    cluster.run(clerk.router.report_restore(RestoreReport("started", "today", (prefix,), 1, 0), 10))
    assert [event["prefixes"] for event in events] == [[prefix]]
