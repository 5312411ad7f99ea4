import re

import pytest

from twisted_kv.web.all_metrics import METRICS
from twisted_kv.web.member_metrics import MEMBER

LABELS = {*MEMBER, "shard", "peer", "verb", "outcome", "reason", "role", "operation", "direction", "result"}
LABELS |= {"api", "code", "home", "waits_for", "server", "host", "queue", "state", "call", "error", "quota"}
LABELS |= {"topic", "consumer"}
VERSIONS = {"version", "twisted", "python", "sqlite"}


@pytest.mark.parametrize("name", METRICS)
def test_names_follow_the_conventions_of_prometheus(name: str) -> None:
    """Base units, ``_total`` for counters only, and no ending that histograms add themselves."""
    metric = METRICS[name]
    assert re.fullmatch(r"twisted_kv(_[a-z]+)+", name)
    assert name.endswith("_total") == (metric.kind == "counter")
    assert not re.search(
        r"_(count|sum|bucket|ms|milliseconds|kb|mb|percent|minutes|gauge|counter|histogram)(_|$)", name
    )
    assert metric.kind != "histogram" or name.endswith("_seconds")
    assert metric.help.endswith(".")


def test_labels() -> None:
    """No label contains a key or a value. The numbers of users, queues and topics are limited."""
    assert {label for metric in METRICS.values() for label in metric.labels} == LABELS | VERSIONS | {"user"}
    assert [name for name, metric in METRICS.items() if VERSIONS & {*metric.labels}] == ["twisted_kv_build_info"]
