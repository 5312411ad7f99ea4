"""The kinds of metrics, and how their values become samples.

Names follow the Prometheus conventions: base units, and ``_total`` for counters. Every label has a bounded number of
values. No label contains a key or a value, and only ``queue`` contains a name that a program chose (web/queue_counts).
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from twisted_kv.replica.stats import Histogram

type Value = float | Histogram
type Reading = Value | Mapping[Any, Value] | None
"""One value, or the value for each label (a tuple if there are several labels).

None leaves the metric out, since an unknown value must not be reported as 0.
"""


@dataclass(frozen=True)
class Metric[S]:
    """One metric, whose value is read from a source of type ``S``.

    Attributes:
        name: the Prometheus name. A histogram has three series, with additional suffixes.
        labels: the label names, excluding the member's labels.
        act_when: for the manual, the values that need an operator, and what they mean.
    """

    kind: ClassVar[str]
    name: str
    help: str
    read: Callable[[S], Reading]
    labels: tuple[str, ...] = ()
    act_when: str = ""


class Gauge[S](Metric[S]):
    """A value that can rise and fall."""

    kind = "gauge"


class Counter[S](Metric[S]):
    """A value that only rises, until the server restarts."""

    kind = "counter"


class HistogramMetric[S](Metric[S]):
    """A distribution of durations."""

    kind = "histogram"


type Metrics[S] = tuple[Metric[S], ...]


class Sample(NamedTuple):
    """One value.

    Attributes:
        name: the metric's name.
        labels: the label values, in the order of the metric's labels.
    """

    name: str
    labels: tuple[str, ...]
    value: Value


def read_samples[S](metrics: Metrics[S], source: S | None, *labels: str) -> Iterator[Sample]:
    """Yield the samples of a source, if there is one. ``labels`` are the first label values of all of them."""
    if source is None:
        return
    for metric in metrics:
        reading = metric.read(source)
        if isinstance(reading, Mapping):
            for own, value in reading.items():
                yield Sample(metric.name, (*labels, *map(str, own if isinstance(own, tuple) else [own])), value)
        elif reading is not None:
            yield Sample(metric.name, labels, reading)
