"""Writes metrics in the text format of Prometheus, with prometheus-client.

Each server has its own registry, since a process may run several. The values are read when Prometheus scrapes; the
library then formats them in a thread, since this takes long with thousands of shards. Scrapes in the meantime get the
same text. The metrics of the process (``process_…``) are included.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from importlib.metadata import version
from typing import Final

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.python.failure import Failure

from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.errors import StartRefused
from twisted_kv.replica.stats import Histogram
from twisted_kv.web.all_metrics import METRICS
from twisted_kv.web.metric_types import Sample
from twisted_kv.web.process_metrics import ProcessMetrics

try:
    from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
except ImportError:
    raise StartRefused(
        f"--web needs prometheus-client 0.23 or newer, and {version('prometheus-client')} is installed: "
        "pip install 'twisted-kv[metrics]'"
    ) from None

CONTENT_TYPE: Final = CONTENT_TYPE_PLAIN_0_0_4.encode()
_SECTION: Final = re.compile(rb"^# HELP ", re.MULTILINE)
"""A label can contain these words too, but no line break."""


class Exposition:
    """Metrics of one server.

    Args:
        samples: returns the current values.
        run: runs a function in a thread.
        server: the server's name on its host, which labels all series, or "" for no label.
    """

    def __init__(
        self,
        samples: Callable[[], Iterable[Sample]],
        run: Callable[[Callable[[], bytes]], Deferred[bytes]],
        server: str = "",
    ) -> None:
        self._samples = samples
        self._run = run
        self._collector = _ValueCollector()
        self._registry = CollectorRegistry(auto_describe=False)
        for collector in (self._collector, ProcessMetrics()):
            self._registry.register(_WithServerLabel(collector, server) if server else collector)
        self._formatted = Occurrence()
        self._is_formatting = False

    def text(self) -> Deferred[bytes]:
        """Return the text of all metrics."""
        waiting = self._formatted.wait()
        if not self._is_formatting:
            self._is_formatting = True
            maybeDeferred(self._read_and_format).addBoth(self._on_formatted)
        return waiting

    def _read_and_format(self) -> Deferred[bytes]:
        self._collector.samples = [_frozen(sample) for sample in self._samples()]
        return self._run(lambda: generate_latest(self._registry))

    def _on_formatted(self, text: bytes | Failure) -> None:
        self._collector.samples = []
        self._is_formatting = False
        self._formatted.happen(text)


def merge_texts(texts: Iterable[bytes]) -> bytes:
    """Return the metrics of several processes as one text. The format allows only one section for each metric."""
    sections: dict[bytes, list[bytes]] = {}
    for text in texts:
        for section in _SECTION.split(text)[1:]:
            description, kind, series = section.split(b"\n", 2)
            sections.setdefault(description.split()[0], [b"# HELP %s\n%s\n" % (description, kind)]).append(series)
    return b"".join([part for parts in sections.values() for part in parts])


class _WithServerLabel(Collector):
    """Adds the label ``server`` to the series of another collector."""

    def __init__(self, collector: Collector, server: str) -> None:
        self._collector = collector
        self._labels = {"server": server}

    def collect(self) -> Iterator[Metric]:
        for family in self._collector.collect():
            family.samples = [sample._replace(labels=sample.labels | self._labels) for sample in family.samples]
            yield family


class _ValueCollector(Collector):
    """A Prometheus collector that yields the samples to be formatted."""

    def __init__(self) -> None:
        self.samples: list[Sample] = []

    def describe(self) -> Iterable[Metric]:
        """Return the metrics without values.

        Without this method, the registry would collect all values at registration.
        """
        return [_family(name) for name in METRICS]

    def collect(self) -> Iterator[Metric]:
        families: dict[str, CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily] = {}
        for name, labels, value in self.samples:
            family = families.get(name)
            if family is None:
                family = families[name] = _family(name)
            if isinstance(family, HistogramMetricFamily):
                assert isinstance(value, Histogram), name
                family.add_metric(labels, _buckets(value), value.sum)
            else:
                assert not isinstance(value, Histogram), name
                family.add_metric(labels, value)
        yield from families.values()


def _frozen(sample: Sample) -> Sample:
    """Return a sample that cannot change while a thread formats it, by copying it if it is a histogram."""
    return sample._replace(value=sample.value.copy()) if isinstance(sample.value, Histogram) else sample


def _family(name: str) -> CounterMetricFamily | GaugeMetricFamily | HistogramMetricFamily:
    metric = METRICS[name]
    if metric.kind == "histogram":
        return HistogramMetricFamily(name, metric.help, labels=metric.labels)
    kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
    return kind(name, metric.help, labels=metric.labels)


def _buckets(histogram: Histogram) -> list[tuple[str, float]]:
    bounds = [str(bound) for bound in histogram.bounds]
    return list(zip([*bounds, "+Inf"], histogram.cumulative(), strict=True))
