import re
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml
from twisted.internet.task import Clock

import twisted_kv.web
from tests.web.fake_server import (
    PEERS,
    FakeNetwork,
    FakeRefusals,
    Port,
    ReactorLag,
    Replica,
    controller_view,
    group_view,
    server_of,
)
from twisted_kv import JobCounts
from twisted_kv.consensus.types import Role
from twisted_kv.operations.cluster_status.report import ArchiveStatus, BackupStatus, GroupsStatus
from twisted_kv.operations.hosts.messages import HostSummary, Overview, StepSummary
from twisted_kv.operations.placement.layout import Action
from twisted_kv.replica.stats import Histogram, Throttling
from twisted_kv.state_machine.hosts import PlacementSettings
from twisted_kv.transport.protocol import KV_READ, KV_WRITE, ErrorAnswer, NotLeading, Outcomes
from twisted_kv.web.all_metrics import METRICS, samples_of
from twisted_kv.web.server_view import HostView, MemberView, ServerView
from twisted_kv.web.topic_counts import EventCounts

GROUP = ("group", "100", "1")


def values(
    *views: MemberView, silent: tuple[str, ...] = (), guard: FakeRefusals | None = None
) -> dict[tuple[str, ...], Any]:
    """Return (name without its prefix, labels …) → value."""
    server, probes = server_of(FakeNetwork(Clock(), *silent), *views, guard=guard)
    samples = list(samples_of(server, probes))
    probes.close()
    found = {(sample.name.removeprefix("twisted_kv_"), *sample.labels): sample.value for sample in samples}
    assert len(found) == len(samples), "each value is returned once"
    for sample in samples:
        metric = METRICS[sample.name]
        assert len(sample.labels) == len(metric.labels), sample
        assert isinstance(sample.value, Histogram) == (metric.kind == "histogram"), sample
    return found


def test_values_of_memory(tmp_path: Path) -> None:
    facts = {"memory_limit": 9, "memory_capacity": 6, "memory_need": 5, "memory_demanded": 8}
    found = values(group_view(tmp_path, Replica(), full=True, waiting_for_memory=[3, 4], **facts))
    names = ["memory_limit_bytes", "memory_capacity_bytes", "memory_need_bytes", "memory_full", "memory_lacking"]
    assert [found[name, *GROUP] for name in [*names, "shards_waiting_for_memory"]] == [9, 6, 5, 1, 1, 2]


def test_values_of_a_member_of_a_group(tmp_path: Path) -> None:
    (tmp_path / "log.sqlite3").write_bytes(bytes(100))
    (tmp_path / "log.sqlite3-wal").write_bytes(bytes(20))
    (tmp_path / "data.sqlite3").write_bytes(bytes(3))
    view = group_view(tmp_path, Replica())
    counts = view.member.stats
    counts.proposed, counts.applied, counts.abandoned, counts.shard_bytes_received = 21, 22, 23, 24
    counts.comparisons["differ"] = 25
    counts.watches = 26
    found = values(view, silent=(PEERS[2],))
    expected = {
        ("reactor_stall_seconds",): 0.25,
        ("reactor_stall_longest_seconds",): 0.5,
        ("connections",): 4,
        ("connections_refused_total",): 3,
        ("formed", *GROUP): 1,
        ("has_leader", *GROUP): 1,
        ("is_leader", *GROUP): 1,
        ("term", *GROUP): 4,
        ("entries_committed_total", *GROUP): 100,
        ("entries_applied_total", *GROUP): 90,
        ("proposals_made_total", *GROUP): 21,
        ("proposals_applied_total", *GROUP): 22,
        ("proposals_pending", *GROUP): 5,
        ("proposals_failed_total", *GROUP, "abandoned"): 23,
        ("log_entries", *GROUP): 100,
        ("log_bytes", *GROUP): 120,
        ("database_bytes", *GROUP): 3,
        ("peer_lag_entries", *GROUP, "3"): 70,
        ("peer_active", *GROUP, "3"): 0,
        ("peer_reachable", *GROUP, "2"): 0,
        ("peer_reachable", *GROUP, "3"): 1,
        ("outbox_bytes", *GROUP, "3"): 1000,
        ("configuration", *GROUP): 3,
        ("controllers_reachable", *GROUP): 2,
        ("keys", *GROUP): 7,
        ("sessions", *GROUP): 9,
        ("comparisons_total", *GROUP, "differ"): 25,
        ("watches", *GROUP): 26,
        ("expiring_keys", *GROUP): 31,
        ("leases", *GROUP): 32,
        ("locks", *GROUP): 36,
        ("oldest_lock_seconds", *GROUP, "9", "home"): 37,
        ("watch_history_bytes", *GROUP): 33,
        ("journal_bytes", *GROUP): 43,
        ("transactions_total", *GROUP): 34,
        ("lease_changes_total", *GROUP): 35,
        ("comparisons_total", *GROUP, "undecided"): 0,
        ("migrations", *GROUP): 1,
        ("migration_bytes_total", *GROUP, "taken"): 24,
        ("migration_arrived_bytes", *GROUP): 30,
        ("migration_expected_bytes", *GROUP): 300,
        ("shard_keys", *GROUP, "2"): 3,
    }
    assert {name: found[name] for name in expected} == expected


def test_values_of_a_server_with_tls(tmp_path: Path) -> None:
    found = values(group_view(tmp_path, Replica()), guard=FakeRefusals())
    assert (found["refusals_total", "stranger", "login"], found["refusals_total", "user", "rights"]) == (5, 6)
    assert (found["etcd_connections",], found["etcd_calls_total", "grpc", "14"]) == (7, 8)
    assert 3500 < found["certificate_expiry_seconds",] <= 3600
    assert found["certificate_files_unusable",] is True
    assert not [name for name, *_ in values(group_view(tmp_path, Replica())) if name.startswith("certificate")]


def test_two_copies_of_a_shard_are_added(tmp_path: Path) -> None:
    found = values(group_view(tmp_path, Replica()))
    assert found["shard_bytes", *GROUP, "5"] == 50
    assert found["shard_operations_total", *GROUP, "5", "write"] == 3
    assert found["shard_operations_total", *GROUP, "5", "read"] == 2


def test_requests_by_verb_and_outcome(tmp_path: Path) -> None:
    view = group_view(tmp_path, Replica())
    for kind in (Outcomes, Outcomes, NotLeading, ErrorAnswer, ZeroDivisionError, ValueError):
        view.member.stats.count_answer(KV_WRITE, kind)
    found = values(view)
    outcomes = {name[-2:]: value for name, value in found.items() if name[0] == "requests_total" and value}
    expected = {"done": 2, "not_leading": 1, "rejected": 1, "error": 2}
    assert outcomes == {(KV_WRITE, outcome): count for outcome, count in expected.items()}


@pytest.mark.slow
def test_series_with_alerts_start_at_0(tmp_path: Path) -> None:
    """Prometheus sees no growth in a series that starts at 1: the first error would cause no alert."""
    found = values(group_view(tmp_path, Replica()))
    requests = {name[-2:]: value for name, value in found.items() if name[0] == "requests_total"}
    assert requests == {(verb, outcome): 0 for verb in (KV_READ, KV_WRITE) for outcome in ("busy", "error")}
    rules = yaml.safe_load((Path(twisted_kv.web.__path__[0]) / "ready" / "alerts.yaml").read_text())["groups"][0][
        "rules"
    ]
    watched = re.findall(r"(?:increase|rate)\(twisted_kv_(\w+?)(?:_bucket)?(?:{(.*?)})?\[", str(rules))
    assert len(watched) >= 5
    for name, matchers in watched:
        wanted = [value.split("|") for value in re.findall(r'=~?"([^"]*)"', matchers)]
        for labels in product(*wanted):
            assert any(each[0] == name and {*labels} <= {*each} for each in found), (name, labels)


def test_unknown_values_are_left_out(tmp_path: Path) -> None:
    """A member of a group that has not formed has no term and no log; a follower does not know the lag of others."""
    forming = {name[0] for name in values(controller_view(tmp_path / "none"))}
    assert not forming & {"has_leader", "term", "log_entries", "disk_free_bytes", "shard_keys", "keys"}
    assert values(controller_view(tmp_path))["formed", "controller", "0", "1"] == 0
    follower = {name[0] for name in values(controller_view(tmp_path, Replica(role=Role.FOLLOWER)))}
    assert not follower & {"peer_lag_entries", "peer_active"}


def test_a_process_may_hold_two_members(tmp_path: Path) -> None:
    found = values(controller_view(tmp_path, Replica()), group_view(tmp_path, Replica()))
    assert found["configuration", "controller", "0", "1"] == 8
    assert found["configuration", *GROUP] == 3


def test_before_the_directories_are_open_only_the_version_is_known() -> None:
    assert [sample.name for sample in samples_of(None, None)] == ["twisted_kv_build_info"]


def of_hosts() -> dict[tuple[str, tuple[str, ...]], Any]:
    """Return (name, labels) → value for a host, and for a leader of the controllers with a silent host."""
    unused: Any = None
    states = (("a", "active", 0.0), ("b", "active", 7.5), ("c", "removed", 90.0))
    hosts = tuple([HostSummary(name, "", "", "", 1, state, silent, 0, 0, ()) for name, state, silent in states])
    hosts += (HostSummary("d", "", "", "", 1, "active", 0, 0, 0, (), maintenance_seconds=9.0, far_ms=120.0),)
    steps = tuple([StepSummary(action, "") for action in (Action.BLOCKED, Action.NOTE, Action.WAIT, Action.ADD)])
    archive = ArchiveStatus(1000.0, 2000.0, 70.0, False, "it is full", False)
    further = {"broken_links": (("a", "d"),), "backups": BackupStatus("/a", 60, 1, "/a/1", 42.0, False, "", archive)}
    further["groups"] = GroupsStatus("auto", 1, 2, 15, 2, "", "no idle cores")
    overview = Overview("", PlacementSettings(), hosts, steps, -3, None, (), **further)
    host = HostView("a", tuple, str, lambda: {"controller-1": "", "group-1-1": "it is stopping"}, unused, unused)
    server = ServerView((), Port(), unused, ReactorLag(), host=host, placement=lambda: overview)
    return {(name, labels): value for name, labels, value in samples_of(server, Mock())}


def test_hosts_and_placement() -> None:
    expected = {
        ("twisted_kv_host_reports", ()): 1,
        ("twisted_kv_server_ready", ("controller-1",)): 1,
        ("twisted_kv_server_ready", ("group-1-1",)): 0,
        ("twisted_kv_host_silent_seconds", ("a",)): 0,
        ("twisted_kv_host_silent_seconds", ("b",)): 7.5,
        ("twisted_kv_host_maintenance_seconds", ("d",)): 9,
        ("twisted_kv_host_slow", ("a",)): 0,
        ("twisted_kv_host_slow", ("d",)): 1,
        ("twisted_kv_broken_links", ()): 1,
        ("twisted_kv_hosts_survived", ()): -1,
        ("twisted_kv_placement_steps", ()): 2,
        ("twisted_kv_placement_blocked", ()): 1,
        ("twisted_kv_placement_warnings", ()): 0,
        ("twisted_kv_groups_wanted", ()): 2,
        ("twisted_kv_groups_allowed", ()): 15,
        ("twisted_kv_growth_held_back", ()): 1,
        ("twisted_kv_backup_age_seconds", ()): 42,
        ("twisted_kv_backup_interval_seconds", ()): 60,
        ("twisted_kv_archive_lag_seconds", ()): 70,
        ("twisted_kv_archive_failing", ()): 1,
        ("twisted_kv_archive_gap", ()): 0,
        ("twisted_kv_restorable_since_timestamp_seconds", ()): 1000,
        ("twisted_kv_restorable_until_timestamp_seconds", ()): 2000,
    }
    assert of_hosts().items() >= expected.items()
    assert ("twisted_kv_host_silent_seconds", ("c",)) not in of_hosts()


def test_every_metric_has_a_value(tmp_path: Path) -> None:
    view = group_view(tmp_path, Replica(), memory_limit=1 << 30, quotas=[{"name": "shop", "memory": 9, "used": 8}])
    queues = Mock(read=lambda: {"mail": JobCounts(1, 2, 3, 4, 5.0)}, has_more=False)
    topics = Mock(read=lambda: {"orders": EventCounts(9, 7, {"mailer": 2})}, has_more=False)
    view = replace(view, queues=queues, topics=topics)
    view.member.stats.count_answer(KV_WRITE, Outcomes)
    view.member.stats.throttled["shop"] = Throttling(3)
    assert values(view)["throttled_requests_total", *GROUP, "shop"] == 3
    assert (values(view)["quota_used_bytes", *GROUP, "shop"], values(view)["quota_limit_bytes", *GROUP, "shop"]) == (
        8,
        9,
    )
    jobs = {name[-1]: value for name, value in values(view).items() if name[0] == "queue_jobs"}
    assert jobs == {"waiting": 1, "running": 2, "delayed": 3, "failed": 4}
    assert (values(view)["queue_oldest_job_seconds", *GROUP, "mail"], values(view)["queues_omitted", *GROUP]) == (5, 0)
    events = [value for name, value in values(view).items() if name[0].startswith("topic_")]
    assert events == [9, 7, 2] and values(view)["topic_unfinished_events", *GROUP, "orders", "mailer"] == 2
    returned = {f"twisted_kv_{name[0]}" for name in values(view, guard=FakeRefusals())}
    assert returned | {name for name, _ in of_hosts()} == METRICS.keys()


def test_a_lone_server_and_spares(tmp_path: Path) -> None:
    learners = [{"spare": True, "behind": behind, "late": bool(behind)} for behind in (0, 3, None)]
    learners += [{"returns": True, "behind": 0}]
    leader = values(group_view(tmp_path, Replica(), alone=True, learners=learners))
    assert [leader[name, *GROUP] for name in ("alone", "spare", "spares_ready")] == [1, 0, 1]
    spare = values(group_view(tmp_path, Replica(), role="copy", spare=True))
    assert [spare.get((name, *GROUP)) for name in ("alone", "spare", "spares_ready")] == [0, 1, None]
