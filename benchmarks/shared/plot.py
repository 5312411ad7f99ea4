"""Plots operations per second and the 99th percentile of the latency, row by row, with matplotlib."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.peers.measured_system import Missing
from benchmarks.shared.comparison_rows import Row
from benchmarks.shared.sample_statistics import Cell

WIDTH_OF_ROW: Final = 0.84


def draw(
    cells: Mapping[tuple[str, str], Cell], rows: Sequence[Row], titles: Mapping[str, str], paths: Sequence[Path]
) -> None:
    """Write the plot to files, in the formats of their suffixes.

    Args:
        cells: (system, name of a row) → results.
        titles: system → its title, in the order of the bars.

    Raises:
        Missing: matplotlib is not installed.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise Missing("no matplotlib: pip install matplotlib") from None
    figure = Figure(figsize=(10, 7), layout="constrained")
    upper, lower = figure.subplots(2, 1, sharex=True)
    width = WIDTH_OF_ROW / max(len(titles), 1)
    for number, (system, title) in enumerate(titles.items()):
        own = {place: cells[system, row.name] for place, row in enumerate(rows) if (system, row.name) in cells}
        if not own:
            continue
        places = [place + (number + 0.5) * width - WIDTH_OF_ROW / 2 for place in own]
        rates = [cell.throughput for cell in own.values()]
        spread: Any = ([rate.median - rate.least for rate in rates], [rate.greatest - rate.median for rate in rates])
        upper.bar(places, [rate.median for rate in rates], width, yerr=spread, label=title, color=f"C{number}")
        lower.bar(places, [cell.p99_ms for cell in own.values()], width, color=f"C{number}")
    for axes, text in ((upper, "operations per second"), (lower, "99th percentile latency, ms")):
        axes.set_yscale("log")
        axes.set_ylabel(text)
        axes.grid(axis="y", alpha=0.3)
        axes.set_axisbelow(True)
    lower.set_xticks(range(len(rows)), [row.title.replace(", ", ",\n") for row in rows])
    figure.legend(loc="outside upper center", ncols=3)
    for path in paths:
        figure.savefig(path, dpi=120)
