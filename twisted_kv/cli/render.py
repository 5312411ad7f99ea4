"""Writes results: tables and progress bars on a terminal, plain text elsewhere, or JSON."""

import base64
import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from math import ceil
from typing import Any, Final

lazy from rich.console import Console
lazy from rich.progress import BarColumn, TextColumn
lazy from rich.progress import Progress as Bar
lazy from rich.table import Table

from twisted_kv.common.entry import Entry
from twisted_kv.common.status_fields import to_plain
from twisted_kv.consensus.types import Role
from twisted_kv.operations.cluster_status.group_count import group_count_lines
from twisted_kv.operations.cluster_status.hosts import host_cells
from twisted_kv.operations.cluster_status.migration_progress import arriving_shards, format_progress
from twisted_kv.operations.cluster_status.number_ranges import counted, format_ranges
from twisted_kv.operations.cluster_status.problems import warning_lines
from twisted_kv.operations.cluster_status.quotas import quota_figures, quota_line
from twisted_kv.operations.cluster_status.redundancy import survived_lines
from twisted_kv.operations.cluster_status.report import ClusterReport, MemberStatus
from twisted_kv.operations.cluster_status.scheduled_backups import backup_lines
from twisted_kv.operations.cluster_status.versions import version_lines
from twisted_kv.state_machine.configuration import NO_GROUP, Configuration

MEMBER_COLUMNS = ("node", "role", "term", "leader", "applied", "keys", "bytes", "shards", "migrations", "voter")

_REDRAW_SECONDS: Final = 0.1


def write_json(value: Any) -> None:
    """Write one line of JSON in UTF-8; bytes of file names that are not UTF-8 are escaped."""
    write_bytes(json.dumps(value, ensure_ascii=False, default=str).encode("utf-8", "backslashreplace") + b"\n")


def write_line(text: str) -> None:
    """Write one line of text; bytes that are not UTF-8 are written as they were read."""
    write_bytes(text.encode("utf-8", "surrogateescape") + b"\n")


def write_value(value: str | bytes) -> None:
    """Write a value byte for byte; on a terminal, a newline follows text."""
    if isinstance(value, str):
        value = value.encode() + (b"\n" if sys.stdout.isatty() else b"")
    write_bytes(value)


def write_bytes(content: bytes) -> None:
    """Write to standard output, after any buffered text."""
    sys.stdout.flush()
    sys.stdout.buffer.write(content)
    sys.stdout.buffer.flush()


def json_value(value: str | bytes | None) -> dict[str, Any]:
    """Return the JSON fields of a value.

    >>> json_value("a"), json_value(b"a")
    ({'value': 'a'}, {'value_base64': 'YQ=='})
    """
    if isinstance(value, bytes):
        return {"value_base64": base64.b64encode(value).decode()}
    return {"value": value}


def json_entry(entry: Entry | None) -> dict[str, Any]:
    """Return the JSON fields of a value and its metadata. Without an entry, the revision is 0."""
    if entry is None:
        return {"value": None, "revision": 0}
    numbers = {"revision": entry.revision, "created": entry.created, "version": entry.version, "ttl": entry.ttl}
    return json_value(entry.value) | numbers


def one_line(value: str | bytes) -> str:
    """Return a value as one line, with control characters escaped and bytes as a Python literal.

    >>> print(one_line("é\\t\\n\\x1b[0m"), one_line(b"a\\xff"))
    é\\t\\n\\x1b[0m b'a\\xff'
    """
    if isinstance(value, bytes):
        return repr(value)
    return "".join([char if char.isprintable() else repr(char)[1:-1] for char in value])


def json_configuration(configuration: Configuration) -> dict[str, Any]:
    """Return a configuration as plain values for JSON, with gids as strings."""
    groups = {str(gid): list(endpoints) for gid, endpoints in configuration.groups.items()}
    return {"num": configuration.num, "shards": list(configuration.shards), "groups": groups}


def write_configuration(configuration: Configuration, as_json: bool) -> None:
    """Write a configuration: the shards and endpoints of each group."""
    if as_json:
        write_json(json_configuration(configuration))
        return
    owned: dict[int, list[int]] = {gid: [] for gid in configuration.groups}
    for shard, gid in enumerate(configuration.shards):
        owned.setdefault(gid, []).append(shard)
    write_line(f"configuration {configuration.num}: {counted(len(configuration.shards), 'shard')}")
    for gid, shards in sorted(owned.items()):
        if gid == NO_GROUP:
            write_line(f"no group: {counted(len(shards), 'shard')} {format_ranges(shards)}")
        else:
            endpoints = ",".join(configuration.groups[gid])
            write_line(f"group {gid}: {counted(len(shards), 'shard')} {format_ranges(shards)} at {endpoints}")


def write_status(report: ClusterReport, as_json: bool) -> None:
    """Write the report of a cluster."""
    if as_json:
        write_json(to_plain(report))
        return
    titles = {"controller": report.controller} | {f"group {gid}": members for gid, members in report.groups.items()}
    rows = [[title, *_member_cells(member)] for title, members in titles.items() for member in members]
    write_table(["", *MEMBER_COLUMNS], rows)
    if len(report.hosts) > 1:
        write_table(["host", "up", "servers"], [[host.address, *host_cells(host)] for host in report.hosts])
    config = report.config
    if config.num is not None and (config.num or not report.unconfirmed):
        groups, shards = counted(len(config.groups), "group"), counted(len(config.shards), "shard")
        write_line(f"configuration {config.num}, {groups}, {shards}")
    for line in [*map(quota_line, quota_figures(report)), *lines_below_table(report)]:
        write_line(line)


def lines_below_table(report: ClusterReport) -> list[str]:
    """Return what ``status`` and ``top`` print below their tables: facts about the cluster, moves, and problems."""
    moves = [
        f"shard {shard.shard} moves from group {shard.source} to {gid}: {format_progress(shard)}"
        for gid, members in report.groups.items()
        for shard in arriving_shards(members)
    ]
    facts = [*survived_lines(report), *version_lines(report), *group_count_lines(report), *backup_lines(report)]
    return [*facts, *moves, *warning_lines(report)]


def _member_cells(member: MemberStatus) -> list[str]:
    is_learner = member.role == Role.LEARNER.value
    shown = member.updated(role="spare" if member.spare else "learner") if member.spare or is_learner else member
    return [format_cell(shown.raw.get(name)) for name in MEMBER_COLUMNS]


def write_next_status(report: ClusterReport, as_json: bool) -> None:
    """Write one report of a series. Clear a terminal first, and end text output with an empty line."""
    if sys.stdout.isatty() and not as_json:
        sys.stdout.write("\x1b[2J\x1b[H")
    write_status(report, as_json)
    if not as_json:
        write_line("")
    sys.stdout.flush()


def write_bench_result(figures: Mapping[str, Any], as_json: bool) -> None:
    """Write the results of a benchmark."""
    if as_json:
        write_json(figures)
        return
    write_line(f"{figures['ops_per_second']:.0f} ops/s, p50 {figures['p50_ms']:.1f} ms, p99 {figures['p99_ms']:.1f} ms")
    write_line(f"{figures['operations']} operations in {figures['seconds']:.1f} s, {figures['errors']} errors")


def format_cell(value: Any) -> str:
    """Format a value for a table: a list of shards as ranges, a missing value as a dash."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list | tuple):
        return format_ranges(sorted(value)) or "-"
    return str(value)


def write_table(header: list[str], rows: list[list[str]]) -> None:
    """Write a table: drawn by rich on a terminal, otherwise as columns of text."""
    if sys.stdout.isatty():
        table = Table(*header)
        for row in rows:
            table.add_row(*row)
        Console(markup=False, emoji=False).print(table)
        return
    for line in columns(header, rows):
        write_line(line)


def columns(header: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Return lines of text with aligned columns.

    >>> columns(["a", "b"], [["1", "2"], ["long", ""]])
    ['a     b', '1     2', 'long']
    """
    widths = [max(len(row[column]) for row in [header, *rows]) for column in range(len(header))]
    return [
        "  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True)).rstrip()
        for row in [header, *rows]
    ]


@contextmanager
def progress_bar(title: str, total: int | None) -> Iterator[Callable[..., None]]:
    """Show a progress bar with the rate and the remaining time on standard error, if that is a terminal.

    Yields a function that takes the amount done and, optionally, its estimated fraction of the total.

    Args:
        total: the total amount, or None if it is unknown.
    """
    if not sys.stderr.isatty():
        yield lambda done, share=0.0: None
        return
    columns = (TextColumn("{task.description}"), BarColumn(), TextColumn("{task.fields[text]}"))
    # Each update redraws the bar, so no refresh thread is needed.
    with Bar(*columns, console=Console(stderr=True), auto_refresh=False) as bar:
        task, drawn_at = bar.add_task(title, total=total, text=""), 0.0

        def update(done: int, share: float = 0.0) -> None:
            nonlocal drawn_at
            seconds, expected = bar.tasks[0].elapsed or 0.0, done / share if share and done else total
            bar.update(task, completed=done, total=expected, text=_progress_text(done, total, expected, seconds))
            if seconds - drawn_at >= _REDRAW_SECONDS or not drawn_at:
                drawn_at = seconds
                bar.refresh()

        yield update


def _progress_text(done: int, total: int | None, expected: float | None, seconds: float) -> str:
    """Return how much is done, the rate, and the remaining time if a total is known or expected.

    >>> _progress_text(2000, None, 10_000, 4), _progress_text(3, 4, 4, 2), _progress_text(0, None, None, 0)
    ('2,000, 500 a second, 0:00:16 left', '3/4, 1.5 a second, 0:00:01 left', '0')
    """
    text = f"{done:,}" if total is None else f"{done:,}/{total:,}"
    if not done or not seconds:
        return text
    rate = done / seconds
    left = "" if expected is None else f", {timedelta(seconds=ceil(max(0, expected - done) / rate))} left"
    return f"{text}, {rate:,.{0 if rate >= 10 else 1}f} a second{left}"
