"""docs/reference/metrics.md has the values of labels; the dashboard and the alerts use only existing metrics."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

import twisted_kv.web
from twisted_kv.web.all_metrics import METRICS
from twisted_kv.web.member_metrics import OUTCOMES
from twisted_kv.web.process_metrics import ProcessMetrics

DOCUMENT = (Path(__file__).resolve().parents[2] / "docs" / "reference" / "metrics.md").read_text()
READY = Path(twisted_kv.web.__path__[0]) / "ready"
DASHBOARD = json.loads((READY / "dashboard.json").read_text())
[GROUP] = yaml.safe_load((READY / "alerts.yaml").read_text())["groups"]
RULES = GROUP["rules"]
PROCESS = {family.name + ("_total" if family.type == "counter" else "") for family in ProcessMetrics().collect()}


def test_every_outcome_is_in_the_document() -> None:
    [listed] = re.findall(r"The `outcome` label is ([^.]+)", DOCUMENT)
    assert sorted(re.findall(r"`(\w+)`", listed)) == sorted({*OUTCOMES.values(), "done", "error"})


def expressions() -> Iterator[tuple[str, str]]:
    """Yield (place, expression) for the dashboard and the alerts."""
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets", ()):
            yield f"panel {panel['title']}", target["expr"]
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            yield f"variable {variable['name']}", variable["definition"]
    for rule in RULES:
        yield f"alert {rule['alert']}", rule["expr"]


def series_of(expression: str) -> set[str]:
    """Return the names of series in an expression: all words that are no label, function or keyword of PromQL."""
    bare = re.sub(r'"[^"]*"|\{[^}]*\}|\[[^\]]*\]', " ", expression)
    bare = re.sub(r"\b(by|on|without|ignoring|group_left|group_right)\s*\([^)]*\)", " ", bare)
    return {
        word
        for word in re.findall(r"[a-zA-Z_:][\w:]*(?!\w|\s*\()", bare)
        if word not in {"and", "or", "unless", "bool"}
    }


def labels_of(expression: str) -> set[str]:
    """Return the labels by which an expression selects or groups."""
    groups = re.findall(r"\b(?:by|on|without|ignoring|group_left)\s*\(([^)]*)\)", expression)
    matchers = re.findall(r"([a-z_]+)\s*(?:=~|!~|!=|=)\s*\"", expression)
    queried = re.findall(r"label_values\(\w+, (\w+)\)", expression)
    return {label.strip() for group in groups for label in group.split(",") if label.strip()} | {*matchers, *queried}


def exists(series: str) -> bool:
    if series == "up" or series in PROCESS:
        return True
    name = re.sub(r"_(bucket|sum|count)$", "", series)
    metric = METRICS.get(name)
    return metric is not None and (series == name) != (metric.kind == "histogram")


def test_expressions_are_parsed_correctly() -> None:
    """The tests below depend on it."""
    expression = 'histogram_quantile(0.9, sum by (le, gid) (rate(a_bucket{job=~"b c"}[5m]))) > 2 * d and on (job) e'
    assert series_of(expression) == {"a_bucket", "d", "e"}
    assert labels_of(expression) == {"le", "gid", "job"}
    assert exists("twisted_kv_apply_seconds_bucket") and not exists("twisted_kv_apply_seconds")
    assert exists("twisted_kv_term") and not exists("twisted_kv_term_bucket") and not exists("twisted_kv_nothing")


@pytest.mark.parametrize(("place", "expression"), list(expressions()), ids=lambda words: words[:40])
def test_expressions_use_existing_metrics(place: str, expression: str) -> None:
    if place.startswith("variable"):
        names = set(re.findall(r"label_values\((\w+),", expression))
    else:
        names = series_of(expression)
    assert names and all(map(exists, names)), (place, names)
    known = {"le", "job", "instance"} | {label for name in names for label in labels_with(name)}
    known |= {*re.findall(r'label_replace\([^"]+, "(\w+)"', expression)}
    assert labels_of(expression) <= known, place


def labels_with(series: str) -> tuple[str, ...]:
    metric = METRICS.get(re.sub(r"_(bucket|sum|count)$", "", series)) or METRICS.get(series)
    return () if metric is None else metric.labels


def test_important_conditions_have_alerts() -> None:
    names = {rule["alert"] for rule in RULES}
    expected = (
        "NoLeader SlowFsync Stalls ReplicaLagging MigrationStuck DiskFull ControllersUnreachable GroupOnOneServer"
    )
    assert names >= {f"TwistedKv{name}" for name in expected.split()}
    assert len(names) == len(RULES)
    for rule in RULES:
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert rule["annotations"].keys() == {"summary", "description"}


def test_texts_of_alerts_use_existing_labels() -> None:
    """An aggregation keeps only the labels that it names."""
    for rule in RULES:
        kept = re.findall(r"^(?:max|sum) by \(([^)]*)\)", rule["expr"])
        used = set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"])))
        if kept:
            assert used <= {label.strip() for label in kept[0].split(",")}, rule["alert"]


def test_panels_do_not_overlap() -> None:
    taken: set[tuple[int, int]] = set()
    for panel in DASHBOARD["panels"]:
        place = panel["gridPos"]
        cells = {(place["x"] + dx, place["y"] + dy) for dx in range(place["w"]) for dy in range(place["h"])}
        assert not cells & taken and max(x for x, _ in cells) < 24, panel["title"]
        taken |= cells
    numbers = [panel["id"] for panel in DASHBOARD["panels"]]
    assert len(numbers) == len(set(numbers))


def test_every_metric_of_the_process_is_in_the_document() -> None:
    assert all(f"`{name}`" in DOCUMENT for name in PROCESS)
