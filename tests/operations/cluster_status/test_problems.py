from typing import Any

from twisted_kv.common.status_fields import from_plain
from twisted_kv.operations.cluster_status.problems import ProblemKind, Severity, problems, warning_lines
from twisted_kv.operations.cluster_status.removed_groups import FREE, UNKNOWN
from twisted_kv.operations.cluster_status.report import ClusterReport

LEADER = {"node": 1, "role": "leader", "endpoint": "tcp:k:1"}
LOCK = {"shard": 3, "seconds": 12.2, "home": 5, "home_gid": 8, "waits_for": "home"}
MEMORY = {"memory_limit": 1 << 30, "memory_capacity": 620 << 20, "memory_need": 621 << 20}
QUOTAS = [
    {"name": "cache", "memory": 100, "used": 100, "evict": True},
    {"name": "filling", "memory": 100, "used": 80},
    {"name": "full", "memory": 100, "used": 101, "exhausted": True},
    {"name": "roomy", "memory": 100, "used": 79},
]
BACKUPS = {"target": "/a", "interval_seconds": 60, "keep": 1, "last": "", "age_seconds": 5.0, "is_running": False}
BACKUPS |= {"error": "access denied"}
HEALTHY: dict[str, Any] = {
    "controller": [LEADER],
    "groups": {7: [LEADER]},
    "config": {"num": 1, "shards": [7], "groups": {7: ["tcp:k:1", "tcp:d:1"]}},
    "unreachable": [],
}


def test_a_healthy_cluster_has_no_problem() -> None:
    assert problems(from_plain(ClusterReport, HEALTHY)) == []


def test_a_problem_names_its_group_and_server() -> None:
    report = from_plain(ClusterReport, HEALTHY | {"groups": {7: [LEADER | {"stall_ms": 900.0}]}})
    [problem] = problems(report)
    assert (problem.kind, problem.group, problem.node, problem.endpoint) == (ProblemKind.MEMBER, 7, 1, "tcp:k:1")
    assert problem.details == "node 1 was blocked for 900 ms"
    assert warning_lines(report) == [], "the table shows it"


def test_every_problem_has_a_message() -> None:
    found = HEALTHY | {
        "config": HEALTHY["config"] | {"groups": HEALTHY["config"]["groups"] | {5: ["tcp:k:1"]}},
        "groups": {
            7: [LEADER | {"role": "stopped"}],
            8: [],
            6: [LEADER | {"oldest_lock": LOCK, "full": True, "throttled": {"shop": 50}} | MEMORY],
            5: [LEADER | {"quotas": QUOTAS}],
        },
        "backups": BACKUPS,
        "unconfirmed": True,
        "other_controllers": ["tcp:h:1", "tcp:i:1"],
        "foreign": {"tcp:g:1": "5f00"},
        "missing_addresses": {7: 3},
        "left": {7: FREE, 8: UNKNOWN},
        "strangers": [{"endpoint": "tcp:a:1", "listed": 7, "gid": 8}],
        "not_joined": {9: ["tcp:b:1", "tcp:c:1"]},
        "ahead": {7: 5},
        "unserved": [{"group": "controller", "servers": 3, "voters": 2, "leader": False}],
        "without_room": [{"group": 7, "node": 2}, {"group": "controller", "node": 1}],
        "moved": [{"group": 7, "node": 3, "endpoint": "tcp:j:1"}],
        "ownerless": 128,
        "gone": {7: [3]},
        "failed_reads": [{"shards": [1, 2], "error": "no response"}],
        "stalled_moves": [{"waits_for": 8, "data_at": 7, "is_served": True, "can_cancel": True, "shards": [4]}],
        "joining": [
            {"group": 7, "node": 4, "endpoint": "tcp:e:1", "answers": True, "behind": None},
            {"group": "controller", "node": 5, "endpoint": "tcp:f:1", "answers": False, "behind": None},
        ],
        "spares": [
            {"group": 7, "node": 5, "answers": True, "behind": 3, "spare": True},
            {"group": 7, "node": 6, "answers": True, "behind": 1001, "late": True, "spare": True},
        ],
        "alone": [7],
        "cut_off": [7],
        "certificates": {"tcp:d:1": "tcp:d:1: its certificate is not for this host"},
        "unreached": [{"group": 7, "node": 2}],
        "lagging": [{"group": 7, "node": 3}],
        "survives": [{"group": 7, "now": 0, "with_spares": 1}],
        "survives_hosts": [{"group": 7, "now": 0, "with_spares": 0}],
        "hosts": [
            {"address": "k", "servers": [{"group": 7, "answers": True} | LEADER], "critical_for": [7]},
            {"address": "l", "servers": [{"group": 7, "node": 0, "endpoint": "tcp:l:1", "answers": False}] * 2},
        ],
        "unreachable": ["tcp:d:1", "tcp:l:1"],
        "placement": {"hosts_survived": 0, "survives_zone": None, "problems": [{"severity": "new", "text": "a text"}]},
    }
    report = from_plain(ClusterReport, found)
    assert warning_lines(report) == [
        "the newest configuration is unknown until the controllers have a leader",
        "WARNING: tcp:h:1, tcp:i:1 did not respond, and are not controllers of the cluster shown here. Unless they "
        "were replaced or left out of a recovery, this is the wrong cluster, such as an old kv-node",
        "tcp:g:1 is a controller of another cluster, 5f00: stop it, or correct the address",
        "group 7 has left and holds nothing more: it may be shut down",
        "group 8 has left and may still be needed: some groups have not reported which shards they wait for;"
        " none of its servers answers",
        "wrong address in group 7: tcp:a:1 is a server of group 8",
        "not joined: group 9 at tcp:b:1,tcp:c:1",
        "group 7 has configuration 5, which the controllers have lost: recover these from newer directories",
        "unreachable: host l, with a server of group 7, a server of group 7",
        "unreachable: tcp:d:1",
        "tcp:d:1: its certificate is not for this host",
        "the controllers cannot serve: they have no leader",
        "the controllers do not list all 3 servers of group 7, so clients may not find its leader: run readdress with "
        "all of the group's addresses",
        "node 3 of group 7 runs at tcp:j:1, but the controllers list an outdated address: run readdress with all of "
        "the group's addresses",
        "the disk of node 2 of group 7 is full: it cannot lead or vote until you free up space",
        "the disk of node 1 of the controllers is full: it cannot lead or vote until you free up space",
        "128 shards belong to no group",
        "group 7 waits for shard 3, which its last group no longer has: if that group was started with the wrong "
        "directories, put the original ones back; otherwise, correct its address or restore a backup. If group 7 was "
        "recovered, it continues without this data after a minute",
        "shard 4 cannot move to group 8: group 7 continues to serve it. Repair group 8, or cancel the move with "
        "twisted-kv move or twisted-kv leave 8",
        "shards 1-2 cannot be read: no response",
        "WARNING: group 6 is full, and refuses further data (node 1 has 621 MiB, and can hold 620 MiB within its limit "
        "of 1,024 MiB): delete keys, add a group or a host, or give the servers more memory (--memory-max); "
        "twisted-kv usage shows the largest prefixes",
        "a transaction has locked keys of group 6 (shard 3) for 12 s, and waits for an answer of group 8 (shard 5)",
        "WARNING: quota filling has used 80% of its memory: delete keys, or raise its limit with twisted-kv quota set",
        "WARNING: quota full is used up, and refuses further data: delete keys, or raise its limit with twisted-kv "
        "quota set",
        "user shop is throttled to 50 keys per second in group 6: to change that, run twisted-kv user edit shop "
        "--rate N",
        "node 4 is being added to group 7: it copies the data",
        "node 5 is being added to the controllers: it does not answer",
        "node 6, a spare of group 7, is not ready: 1001 entries behind",
        "node 3 of group 7 is catching up, and does not count as a copy until then",
        "WARNING: group 7 is degraded: until its second server votes again, new writes are on one disk only",
        "WARNING: host k is a single point of failure for group 7: spread the voters and controllers over more hosts",
        "WARNING: group 7 cannot reach the controllers, so it cannot apply changes or detect rollbacks: check its "
        "--controller",
        "node 2 of group 7 cannot reach its leader: check the network link between them",
        "WARNING: a text",
        "the last regular backup has failed: access denied",
    ]
    assert set(found) == set(ClusterReport.__struct_fields__)
    assert {problem.kind for problem in problems(report)} == set(ProblemKind)
    outages = {problem.kind for problem in problems(report) if problem.severity is Severity.OUTAGE}
    assert outages == {
        ProblemKind.UNSERVED,
        ProblemKind.OWNERLESS,
        ProblemKind.AHEAD,
        ProblemKind.MEMORY,
        ProblemKind.GONE,
        ProblemKind.FAILED_READS,
    }
