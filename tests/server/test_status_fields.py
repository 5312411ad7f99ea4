"""Servers build their status as a dictionary. ``MemberStatus``, which clients read, must have all its fields."""

import ast
import inspect
import textwrap
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from twisted_kv.operations.cluster_status.member_status import controller_status, group_status
from twisted_kv.operations.cluster_status.report import (
    ArrivingShard,
    ConfigurationStatus,
    LearnerStatus,
    MemberStatus,
    PendingShard,
)
from twisted_kv.operations.cluster_status.unjoined_groups import UnjoinedGroups
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.replica.member import Member
from twisted_kv.replica.membership.committed_report import ReportCheck
from twisted_kv.replica.membership.member_requests import MemberRequests
from twisted_kv.replica.running_member import RunningMember
from twisted_kv.replica.tasks.claim_check import ClaimCheck
from twisted_kv.replica.tasks.group_tasks import GroupTasks
from twisted_kv.server.process.reactor_lag import ReactorLag
from twisted_kv.state_machine.shards import status as shards_status
from twisted_kv.state_machine.shards.shard_table import LocalShard
from twisted_kv.testing import SimulatedCluster


def fields_of(*kinds: type[msgspec.Struct]) -> set[str]:
    return {name for kind in kinds for name in kind.__struct_encode_fields__}


def keys_written_by(*functions: Callable[..., Any]) -> set[str]:
    """Return the texts that the source of these functions stores as keys of dictionaries."""
    keys: list[ast.expr | None] = []
    for function in functions:
        for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))):
            if isinstance(node, ast.Dict):
                keys += node.keys
            elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
                keys.append(node.slice)
    return {key.value for key in keys if isinstance(key, ast.Constant)}


@pytest.mark.slow
def test_the_status_of_running_members_has_known_fields_and_types(monkeypatch: pytest.MonkeyPatch) -> None:
    # The simulator wraps the state machines.
    monkeypatch.setattr(
        "twisted_kv.operations.cluster_status.member_status.group_machine", lambda member: member.machine
    )
    with SimulatedCluster(groups=1, controllers=1) as cluster:
        inner = cluster._cluster
        cluster.run(cluster.clerk().put("key", "value"))
        members = [inner.running(name).member for names in inner.groups.values() for name in names]
        assert {member.parts.kind for member in members} == {"controller", "group"}
        for member in members:
            sent = controller_status(member) if member.parts.kind == "controller" else group_status(member)
            assert sent.keys() <= fields_of(MemberStatus)
            assert sent.get("config", {}).keys() <= fields_of(ConfigurationStatus)
            msgspec.convert(sent, MemberStatus)


@pytest.mark.pure
def test_fields_that_are_sent_only_at_times_are_known() -> None:
    """A healthy cluster does not send them, so they are read from the source."""
    of_members = keys_written_by(
        Member.status,
        RunningMember.status,
        ReportCheck.status,
        Checkpoints.status,
        ClaimCheck.status,
        GroupTasks.status,
        controller_status,
        ReactorLag.status,
        UnjoinedGroups.add_to,
    )
    assert {"disk_full", "cut_off", "waiting"} <= of_members <= fields_of(MemberStatus)
    assert {"spare"} <= keys_written_by(MemberRequests.learners) <= fields_of(LearnerStatus)
    assert {"total_bytes"} <= keys_written_by(LocalShard.describe) <= fields_of(PendingShard)
    assert keys_written_by(shards_status.group_status) <= fields_of(MemberStatus, ArrivingShard, PendingShard)
