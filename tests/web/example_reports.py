"""Reports of the status of an example cluster, as collected from its servers."""

from typing import Any

from twisted_kv.common.status_fields import from_plain
from twisted_kv.operations.cluster_status.poll import StatusSample
from twisted_kv.operations.cluster_status.report import ClusterReport


def member(gid: int, node: int, leader: int = 1, **fields: Any) -> dict[str, Any]:
    defaults = {
        "kind": "group",
        "gid": gid,
        "node": node,
        "endpoint": f"tcp:g{gid}:{node}",
        "role": "leader" if node == leader else "follower",
        "leader": leader,
        "term": 3,
        "voter": True,
        "applied": 90,
        "commit": 90,
        "configuration": 5,
        "stall_ms": 1.0,
    }
    held = {"keys": 5, "bytes": 50, "shards": 2, "writes": 100, "reads": 10, "pending": [], "arriving": []}
    return {**defaults, **held, **fields}


def controller(node: int = 1, leader: int = 1, **fields: Any) -> dict[str, Any]:
    role = "leader" if node == leader else "follower"
    defaults = {"kind": "controller", "gid": 0, "node": node, "endpoint": f"tcp:c:{node}", "role": role, "term": 2}
    return {**defaults, "leader": leader, "voter": True, "applied": 4, "commit": 4, "stall_ms": 0.5, **fields}


def report(
    groups: dict[int, list[dict[str, Any]]], shards: list[int], num: int = 5, unreachable: tuple[str, ...] = ()
) -> dict[str, Any]:
    listed = {gid: [f"tcp:g{gid}:{node}" for node in (1, 2, 3)] for gid in groups}
    config = {"num": num, "shards": shards, "groups": listed}
    return {"controller": [controller()], "groups": groups, "config": config, "unreachable": list(unreachable)}


def healthy(shards: int = 4, gids: tuple[int, ...] = (100, 200)) -> dict[str, Any]:
    owners = [gids[shard % len(gids)] for shard in range(shards)]
    return report({gid: [member(gid, node) for node in (1, 2, 3)] for gid in gids}, owners)


def sample(now: dict[str, Any], before: dict[str, Any] | None = None, seconds: float = 1.0) -> StatusSample:
    if before is None:
        return StatusSample(from_plain(ClusterReport, now))
    return StatusSample(from_plain(ClusterReport, now), from_plain(ClusterReport, before), seconds)
