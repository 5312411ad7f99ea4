import importlib
import sys
from collections.abc import Callable
from typing import Any

import pytest
from prometheus_client import REGISTRY
from prometheus_client.parser import text_string_to_metric_families
from twisted.internet.defer import Deferred, execute, fail, succeed
from twisted.python.failure import Failure

from twisted_kv.errors import StartRefused
from twisted_kv.replica.stats import Histogram
from twisted_kv.web.exposition import Exposition, merge_texts
from twisted_kv.web.metric_types import Sample

MEMBER = ("group", "1", "2")


def parsed(*samples: Sample) -> dict[str, float]:
    """Return series → value, parsed from the text; without metrics of the process."""
    text: Any = Exposition(lambda: samples, execute).text().result  # type: ignore[arg-type]
    families = text_string_to_metric_families(text.decode())
    return {
        f"{sample.name}{sorted(sample.labels.items())}": sample.value
        for family in families
        for sample in family.samples
        if sample.name.startswith("twisted_kv_")
    }


def test_values_have_their_labels() -> None:
    labels = [("gid", "1"), ("kind", "group"), ("node", "2")]
    found = parsed(
        Sample("twisted_kv_term", MEMBER, 3),
        Sample("twisted_kv_elections_total", MEMBER, 4),
        Sample("twisted_kv_shard_keys", (*MEMBER, "7"), 5),
        Sample("twisted_kv_shard_keys", (*MEMBER, "8"), 6),
    )
    assert found == {
        f"twisted_kv_term{labels}": 3,
        f"twisted_kv_elections_total{labels}": 4,
        f"twisted_kv_shard_keys{[*labels, ('shard', '7')]}": 5,
        f"twisted_kv_shard_keys{[*labels, ('shard', '8')]}": 6,
    }


def test_an_old_library_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """ "--web needs prometheus-client" would not help."""
    monkeypatch.delattr("prometheus_client.exposition.CONTENT_TYPE_PLAIN_0_0_4")
    monkeypatch.delitem(sys.modules, "twisted_kv.web.exposition")
    with pytest.raises(
        StartRefused, match=r"0\.23 or newer, and [\d.]+ is installed: pip install 'twisted-kv\[metrics\]'"
    ):
        importlib.import_module("twisted_kv.web.exposition")


def test_metrics_of_the_process_are_included() -> None:
    text: Any = Exposition(list, execute).text().result  # type: ignore[arg-type]
    assert b"\nprocess_cpu_seconds_total " in text


def test_a_histogram_is_cumulative() -> None:
    seconds = Histogram((0.1, 1.0))
    for measure in (0.05, 0.5, 0.5, 3.0):
        seconds.observe(measure)
    found = parsed(Sample("twisted_kv_apply_seconds", MEMBER, seconds))
    buckets = {name: value for name, value in found.items() if "_bucket" in name}
    assert sorted(buckets.values()) == [1, 3, 4]
    assert [value for name, value in found.items() if "_count" in name] == [4]
    assert [value for name, value in found.items() if "_sum" in name] == [4.05]


def test_every_server_has_its_own_registry() -> None:
    """A process may run several servers, and an application may have metrics of its own."""
    before = list(REGISTRY.collect())
    assert parsed(Sample("twisted_kv_transfer_bytes", (), 1)) != parsed(Sample("twisted_kv_transfer_bytes", (), 2))
    assert {family.name for family in REGISTRY.collect()} == {family.name for family in before}


def test_values_are_read_at_a_scrape_only() -> None:
    reads: list[int] = []

    def samples() -> list[Sample]:
        reads.append(1)
        return []

    exposition = Exposition(samples, execute)  # type: ignore[arg-type]
    assert reads == []
    exposition.text()
    assert reads == [1]
    exposition.text()
    assert reads == [1, 1]


def test_simultaneous_scrapes_get_the_same_text() -> None:
    """So several scrapes use one thread."""
    work: list[Callable[[], bytes]] = []
    written: Deferred[bytes] = Deferred()

    def run(piece: Callable[[], bytes]) -> Deferred[bytes]:
        work.append(piece)
        return written

    seconds = Histogram((1.0,))
    exposition = Exposition(lambda: [Sample("twisted_kv_apply_seconds", MEMBER, seconds)], run)
    parsed = [exposition.text(), exposition.text()]
    assert len(work) == 1
    seconds.observe(0.5)
    text = work[0]()
    assert b'_count{gid="1",kind="group",node="2"} 0.0' in text, "the value at the time of the scrape"
    written.callback(text)
    assert [answer.result for answer in parsed] == [text, text]


def test_a_failure_does_not_affect_the_next_scrape() -> None:
    results: list[Any] = [fail(ValueError()), succeed(b"text")]
    exposition = Exposition(list, lambda _: results.pop(0))
    failures: list[Failure] = []
    exposition.text().addErrback(failures.append)
    assert failures[0].check(ValueError)
    assert exposition.text().result == b"text"  # type: ignore[attr-defined]


def test_a_label_cannot_start_a_section() -> None:
    head, series = b"# HELP jobs Jobs.\n# TYPE jobs gauge\n", b'jobs{queue="support # HELP desk\\n# HELP x"} 1.0\n'
    assert merge_texts([head + series, head + series]) == head + 2 * series
