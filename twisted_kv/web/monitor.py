"""The metrics and health checks of one process, for its own web server or for that of its host."""

from collections.abc import Iterator, Sequence
from functools import partial

from twisted.internet.interfaces import IReactorTime

from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.web.all_metrics import samples_of
from twisted_kv.web.health import Check, run_checks
from twisted_kv.web.metric_types import Sample
from twisted_kv.web.peer_probes import Probes
from twisted_kv.web.server_view import MemberView, ServerView


class ServerMonitor:
    """Reads the state of a server. It reports the server as not ready until ``start`` is called.

    Attributes:
        view: the parts of the server; None before ``start``.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._probes: Probes | None = None
        self.view: ServerView | None = None

    def start(self, view: ServerView) -> None:
        """Start monitoring a server whose directories are open, and begin probing its peers."""
        self.view = view
        self._probes = Probes(partial(other_servers, view.members), view.network, self._clock)

    def close(self) -> None:
        """Stop probing."""
        if self._probes is not None:
            self._probes.close()

    def samples(self) -> Iterator[Sample]:
        """Return the values of all metrics."""
        return samples_of(self.view, self._probes)

    def checks(self, statuses: Sequence[ReplicaStatus] = ()) -> list[Check]:
        """Run all health checks; ``statuses`` are as for ``run_checks``."""
        return run_checks(self.view, self._probes, statuses)


def other_servers(members: Sequence[MemberView]) -> set[str]:
    """Return the endpoints of the peers of all members, and of their controllers."""
    return {endpoint for view in members for endpoint in (*view.peers.values(), *view.controllers)}
