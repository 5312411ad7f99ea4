"""Shows the frames of ``cluster_status.top``, in place on a terminal, and otherwise as consecutive text."""

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final

lazy from rich.console import Console, Group
lazy from rich.live import Live
lazy from rich.table import Column, Table
lazy from rich.text import Text

from twisted_kv.cli.render import columns, write_line
from twisted_kv.operations.cluster_status.activity import RATES
from twisted_kv.operations.cluster_status.number_ranges import counted
from twisted_kv.state_machine.users import INTERNAL, USER_PREFIX

HEADER: Final = (
    "", "node", "role", "term", "lag", "keys", "bytes", "shards", "ops/s", "stall ms", "pending", "endpoint"
)  # fmt: skip
ACTIVITY_ROWS: Final = 5

Show = Callable[[Mapping[str, Any], Sequence[str], str], None]
"""Shows a frame, the lines below its table, and the time of day."""


@contextmanager
def open_view() -> Iterator[Show]:
    """Yield a function that shows frames; the last one stays on the terminal."""
    if not sys.stdout.isatty():
        yield write_frame
        return
    console = Console()
    shown: list[Any] = []

    def show(frame: Mapping[str, Any], below: Sequence[str], at: str) -> None:
        shown[:] = [draw_frame(frame, below, at)]
        live.update(shown[0], refresh=True)

    try:
        # Each frame is drawn when it arrives, without a refresh thread.
        with Live(console=console, screen=True, auto_refresh=False) as live:
            yield show
    finally:
        for last in shown:
            console.print(last)


def write_frame(frame: Mapping[str, Any], below: Sequence[str], at: str) -> None:
    """Write a frame as plain text, followed by an empty line."""
    for line in (frame_title(frame, at), *columns(HEADER, table_rows(frame)), *lines_below(frame, below), ""):
        write_line(line)


def draw_frame(frame: Mapping[str, Any], below: Sequence[str], at: str) -> Any:
    """Return a frame for rich: groups are bold, and a narrow terminal cuts off the endpoints first."""
    *narrow, last = HEADER
    table = Table(*(Column(name, no_wrap=True) for name in narrow), last, box=None, padding=(0, 1, 0, 0))
    for row in table_rows(frame):
        cells = (Text(cell, no_wrap=True, overflow="ellipsis") for cell in row)
        table.add_row(*cells, style="bold" if row[0] else None)
    return Group(Text(frame_title(frame, at)), table, *map(Text, lines_below(frame, below)))


def lines_below(frame: Mapping[str, Any], findings: Sequence[str]) -> Iterator[str]:
    """Yield the findings, and then the tables of hot keys, busy users and the latest slow calls, unless empty."""
    if unmeasured := ", ".join(map(str, frame.get("unmeasured", ()))):
        yield f"no hot keys or slow calls from group {unmeasured}: the leader did not respond"
    yield from findings
    keys, users, slow = (frame.get(name, [])[:ACTIVITY_ROWS] for name in ("hot_keys", "users", "slow"))
    tables = {
        ("reads/s", "writes/s", "group", "hot key"): [[*_rates(row), row["gid"], row["key"]] for row in keys],
        ("reads/s", "writes/s", "user"): [[*_rates(row), _user(row)] for row in users],
        ("at", "ms", "group", "slow call", "user", "waited for", "key"): [*map(_slow_row, slow)],
    }
    for header, rows in tables.items():
        if rows:
            yield ""
            yield from columns(header, [[*map(_plain_text, row)] for row in rows])


def _rates(row: Mapping[str, Any]) -> list[str]:
    return [f"{row[name]:.1f}" if 0 < row[name] < 10 else f"{row[name]:.0f}" for name in RATES]


def _user(row: Mapping[str, Any]) -> str:
    return "(internal)" if row["user"] == INTERNAL else row["user"].removeprefix(USER_PREFIX) or "(anonymous)"


def _slow_row(call: Mapping[str, Any]) -> list[Any]:
    kind = "transaction" if call["transaction"] else call["kind"]
    kind += f" of {call['operations']}" if call["operations"] > 1 else ""
    kind = ", ".join(filter(None, [kind, call["error"], call["unfinished"] and "unfinished"]))
    at = time.strftime("%H:%M:%S" if time.time() - call["at"] < 86400 else "%Y-%m-%d", time.localtime(call["at"]))
    return [at, round(call["ms"]), call["gid"], kind, _user(call), call["cause"], call["key"]]


def _plain_text(value: object) -> str:
    """Escape the characters that could control a terminal, or hide or reorder text."""
    return "-" if value is None else "".join(each if each.isprintable() else ascii(each)[1:-1] for each in str(value))


def frame_title(frame: Mapping[str, Any], at: str) -> str:
    """Return a frame's first line."""
    groups = sum(group["listed"] and group["group"] != "controller" for group in frame["groups"])
    num = frame["configuration"]
    known = "no controller has answered yet" if num is None else f"configuration {num}, {counted(groups, 'group')}"
    return f"{at}  {known}" + (f", {len(frame['unreachable'])} unreachable" if frame["unreachable"] else "")


def table_rows(frame: Mapping[str, Any]) -> list[list[str]]:
    """Return a row for each group, followed by one for each of its members."""
    found: list[list[str]] = []
    for group in frame["groups"]:
        name = group["group"] if group["group"] == "controller" else f"group {group['group']}"
        name += "" if group["listed"] else ", left"
        up = str(group["up"]) if group["servers"] is None else f"{group['up']} of {group['servers']}"
        role = "" if group["leader"] is not None else "no leader"
        found.append([name, up, role, *format_numbers(group), ""])
        for member in group["members"]:
            role = member["role"] if member["voter"] is not False or member["role"] == "forming" else "learner"
            role = "spare" if member.get("spare") else role
            found.append(["", str(member["node"]), role, *format_numbers(member), member["endpoint"]])
    return found


def format_numbers(line: Mapping[str, Any]) -> list[str]:
    """Return the columns from term to pending."""
    names = ("term", "lag", "keys", "bytes", "shards", "operations_per_second", "stall_ms", "pending")
    return [format_number(name, line.get(name)) for name in names]


def format_number(name: str, value: Any) -> str:
    """Format one number in a few characters.

    >>> format_number("bytes", 1_234_567), format_number("operations_per_second", 1234.56), format_number("lag", None)
    ('1.2 MB', '1235', '-')
    """
    if value is None:
        return "-"
    if name == "bytes":
        return f"{value / 1e6:.1f} MB" if value >= 1e5 else f"{value / 1e3:.1f} kB"
    return f"{value:.0f}" if isinstance(value, float) else str(value)
