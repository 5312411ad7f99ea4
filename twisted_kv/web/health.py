"""Health checks of a server for ``/readyz``.

A server is ready if each of its members could serve a client. A follower is ready, too, but only when it has caught up
with the leader and votes: a rolling restart stops the next member as soon as this one is ready. A host is ready
if it reports to the controllers, and all its servers are ready.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from twisted_kv.common.constants import BEHIND_ENTRIES_MAX
from twisted_kv.consensus.types import NOBODY
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.web.peer_probes import Probes
from twisted_kv.web.server_view import MemberView, ServerView

NOT_FORMED: Final = "the group has not formed"


class Check(NamedTuple):
    """Result of one check.

    Attributes:
        member: the member, like "group 100 node 1".
        name: the check's name.
        problem: the reason if it failed, else None.
    """

    member: str
    name: str
    problem: str | None

    @property
    def text(self) -> str:
        """The member, the check, and the reason if it failed."""
        return ": ".join(filter(None, self))


def run_checks(server: ServerView | None, probes: Probes | None, statuses: Sequence[ReplicaStatus] = ()) -> list[Check]:
    """Run all of a server's health checks. Until its directories are open, return a single failed check.

    Args:
        statuses: the current status of each member, if the caller already has them.
    """
    if server is None or probes is None:
        return [Check("server", "directory", "the server has not opened its directories yet, or waits for a cluster")]
    if (host := server.host) is not None:
        servers = [Check(name, "ready", problem or None) for name, problem in host.servers().items()]
        return [Check(f"host {host.name}", "controllers", host.problem() or None), *servers]
    members = zip(server.members, statuses or [view.member.status() for view in server.members], strict=True)
    return [check for view, status in members for check in _checks(view, status, probes)]


def all_passed(checks: Sequence[Check]) -> bool:
    """Return whether all checks have passed."""
    return all(check.problem is None for check in checks)


def _checks(view: MemberView, status: ReplicaStatus, probes: Probes) -> Iterator[Check]:
    of = f"{view.kind} {view.gid} node {view.node}" if view.gid else f"{view.kind} node {view.node}"
    replica = view.member.replica
    yield Check(of, "directory", "the replica has stopped" if status.role == "stopped" else None)
    yield Check(of, "formed", NOT_FORMED if replica is None else None)
    applied = partial(_applied, status.late)
    checks: dict[str, Callable[[Replica], str | None]] = {"leader": _leader, "applied": applied, "disk": _disk}
    for name, check in checks.items():
        yield Check(of, name, NOT_FORMED if replica is None else check(replica))
    yield Check(of, "vote", None if status.voter or status.spare else "it does not vote yet")
    if view.kind == "group":
        yield Check(of, "configuration", _configuration(status))
        yield Check(of, "controllers", _controllers(view, probes))


def _leader(replica: Replica) -> str | None:
    soft_state = replica.soft_state
    return f"no leader is known in term {soft_state.term}" if soft_state.leader == NOBODY else None


def _applied(is_late: bool, replica: Replica) -> str | None:
    lag = replica.status().behind
    if lag is None:
        return "it is fetching the data of another member"
    return f"{lag} entries are committed and not applied" if is_late or lag > BEHIND_ENTRIES_MAX else None


def _disk(replica: Replica) -> str | None:
    if replica.disk_full:
        return "the disk is full"
    return "a write to disk does not finish" if replica.disk_stalled else None


def _configuration(status: ReplicaStatus) -> str | None:
    if status.other_group_joined:
        return "other servers have joined with its gid"
    return None if status.configuration else "no configuration is known yet: no group has joined"


def _controllers(view: MemberView, probes: Probes) -> str | None:
    answers = [probes.answers(endpoint) for endpoint in view.controllers]
    if any(answers):
        return None
    return "they have not been asked yet" if None in answers else f"none of {len(answers)} answers"
