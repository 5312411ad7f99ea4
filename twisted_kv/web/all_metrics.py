"""All metrics of a server, and their current values. docs/generate.py lists them in the manual."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from twisted_kv.web.member_metrics import GROUP_METRICS, MEMBER, MEMBER_METRICS, member_samples
from twisted_kv.web.metric_types import Metrics, Sample
from twisted_kv.web.peer_probes import Probes
from twisted_kv.web.server_metrics import HOST_METRICS, SERVER_METRICS, server_samples
from twisted_kv.web.server_view import ServerView


def _with_member_labels(metrics: Metrics[Any]) -> Metrics[Any]:
    return tuple([replace(metric, labels=MEMBER + metric.labels) for metric in metrics])


SECTIONS: Final[dict[str, Metrics[Any]]] = {
    "Servers": SERVER_METRICS,
    "Hosts": HOST_METRICS,
    "Controllers and group members": _with_member_labels(MEMBER_METRICS),
    "Group members only": _with_member_labels(GROUP_METRICS),
}
METRICS: Final = {metric.name: metric for section in SECTIONS.values() for metric in section}


def samples_of(server: ServerView | None, probes: Probes | None) -> Iterator[Sample]:
    """Yield the samples of all metrics. Until the directories are open, yield only the build information."""
    yield from server_samples(server)
    if server is not None and probes is not None:
        for view in server.members:
            yield from member_samples(view, server.network, probes)
