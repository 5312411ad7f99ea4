"""Writes the generated parts of the reference: ``python docs/generate.py``.

A part stands between ``<!-- generated: NAME -->`` and ``<!-- end -->``. It is checked in, because the manual is also
read as Markdown. To change its text, change the help text, definition or docstring from which it comes.
"""

import ast
import inspect
import pkgutil
import re
import sys
from annotationlib import Format
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, get_args

import click

from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.options import CommonOption
from twisted_kv.settings.connection import VARIABLES
from twisted_kv.settings.server_settings import Kind, options_of
from twisted_kv.web.all_metrics import SECTIONS
from twisted_kv.web.member_metrics import MEMBER

REFERENCE = Path(__file__).resolve().parent / "reference"
PACKAGE = REFERENCE.parents[1] / "twisted_kv"
PART = re.compile(r"(<!-- generated: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
CODE = re.compile(r"`[^`]*`|(?<!\w)'[^']*'|(?<![\w-])(--[a-z][a-z-]*|(?:tcp|tls):[\w:=.]*\w)")
LEVELS = {
    "critical": "critical",
    "failure": "critical",
    "error": "error",
    "warn": "warning",
    "info": "info",
    "debug": "debug",
}
"""Method of a logger → level of its events."""
LOGGERS = re.compile(r"(^|\.)(_?log|_events|\w*logger|Logger\(.*\))$")
ELSEWHERE = ("simulation", "cli", "adapters", "dramatiq", "django")
"""Packages that are not part of a server."""
GUIDES = {
    "Clerk": ("Clients", "clients.md#calls"),
    "TypedClerk": ("Store records as JSON", "keys.md#store-records-as-json"),
    "Tx": ("Transactions", "keys.md#read-modify-write"),
    **dict.fromkeys(("KeyWatch", "LiveDict"), ("Watches", "watches.md")),
    **dict.fromkeys(("Lease", "Lock", "Once"), ("Locks", "locks.md")),
    **dict.fromkeys(("JobQueue", "Job"), ("Queues", "queues.md")),
    **dict.fromkeys(("Topic", "TopicReader", "Consumer", "ConsumedEvent"), ("Topics", "topics.md")),
}
"""Class → title and address of the page that explains its calls. The summary has only their signatures."""


def markdown(text: str) -> str:
    """Return a help text or a docstring as one line, with options and endpoints marked as code."""
    return CODE.sub(lambda found: f"`{found[1]}`" if found[1] else found[0], " ".join(text.replace("``", "`").split()))


def table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    """Return a table in Markdown."""
    lines = [header, ("---",) * len(header), *rows]
    return "".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |\n" for line in lines)


def common_options() -> str:
    """List the options that all commands take."""
    rows = [
        (
            f"`{', '.join(option.opts)} {option.metavar or ''}".strip() + "`",
            markdown(option.help or ""),
            f"`{VARIABLES[option.name]}`" if option.name in VARIABLES else "",
        )
        for option in cli.params
        if isinstance(option, CommonOption)
    ]
    return table(("Option", "Meaning", "Environment"), rows)


def commands_of(group: click.Group, before: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield all commands with their full names."""
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands_of(command, f"{before}{name} ")
        else:
            yield before + name, command


def commands() -> str:
    """List the commands, in the sections of ``twisted-kv --help``."""
    sections: dict[str, list[tuple[str, ...]]] = {}
    for name, command in commands_of(cli):
        usage = " ".join([name, *command.collect_usage_pieces(click.Context(command))[1:]])
        own = [each for each in command.params if isinstance(each, click.Option) and not isinstance(each, CommonOption)]
        options = [option.opts[-1] for option in own if not option.hidden]
        row = (f"`{usage}`", markdown(command.get_short_help_str(sys.maxsize)), markdown(" ".join(options)))
        sections.setdefault(cli.titles[name.split()[0]], []).append(row)
    return "\n".join(table((title, "What it does", "Options"), rows) for title, rows in sections.items())


def options() -> str:
    """List the options of all services of twistd."""
    kinds_of: dict[tuple[str, str], list[str]] = {}
    for kind in get_args(Kind):
        for option in options_of(kind):
            kinds_of.setdefault((option.name, option.help), []).append(f"kv-{kind}")
    rows = [
        (f"`--{name}`", "all" if len(kinds) == len(get_args(Kind)) else ", ".join(kinds), markdown(text))
        for (name, text), kinds in sorted(kinds_of.items())
    ]
    return table(("Option", "Services", "Meaning"), rows)


def metrics() -> str:
    """List the metrics, with the labels that they have beside those of their member."""
    parts = []
    for title, defined in SECTIONS.items():
        rows = []
        for metric in defined:
            labels = ", ".join(label for label in metric.labels if label not in MEMBER)
            name = f"`{metric.name}{{{labels}}}`" if labels else f"`{metric.name}`"
            kind = " (histogram)" if metric.kind == "histogram" else ""
            rows.append((name + kind, markdown(metric.help), markdown(metric.act_when)))
        parts.append(f"## {title}\n\n" + table(("Metric", "Meaning", "Act when"), rows))
    return "\n".join(parts)


def call_of(name: str, member: Any) -> str:
    """Return how a class or a function is called, without types; of an attribute, only its name."""
    if not callable(member):
        return name
    parameters = [
        each
        for each in inspect.signature(member, annotation_format=Format.STRING).parameters.values()
        if each.name != "self"
    ]
    shown = str(inspect.Signature([each.replace(annotation=each.empty) for each in parameters]))
    return name + re.sub(r"<[^<>]*>", "...", shown)


def summary_of(member: Any) -> str:
    """Return the first paragraph of a docstring."""
    return markdown((inspect.getdoc(member) or "").partition("\n\n")[0])


def api() -> str:
    """List what the Sphinx directives name, except the errors and the copies for asyncio and threads."""
    directives = re.findall(
        r"^\.\. auto(?:class|function):: (?!twisted_kv\.(?:asyncio|blocking))([\w.]+)(\(\))?\n(   :members:.*)?",
        (REFERENCE / "autodoc.inc").read_text(),
        re.MULTILINE,
    )
    lines = []
    for path, is_result, members in directives:
        named, name = pkgutil.resolve_name(path), path.removeprefix("twisted_kv.")
        fields = getattr(named, "__match_args__", ())
        guide = GUIDES.get(name)
        if not is_result:
            name = call_of(name, named)
        elif fields:
            name += f"({', '.join(field for field in fields if field[0] != '_')})"
        summary = f"See [{guide[0]}](../programming/{guide[1]})." if guide else summary_of(named)
        lines.append(f"- **`{name}`**: {summary}\n")
        for member in members.replace(",", "").split()[1:] or (vars(named) if members else ()):
            if member[0] != "_" and (summary := summary_of(getattr(named, member))):
                description = "" if guide else f": {summary}"
                lines.append(f"  - `{call_of(member, getattr(named, member))}`{description}\n")
    return "".join(lines)


class LogCall(NamedTuple):
    """A call of a logger in the source."""

    place: str
    level: str
    event: str | None
    fields: tuple[str, ...]
    has_member_fields: bool


def log_calls() -> Iterator[LogCall]:
    """Yield every call of a logger in the code of the servers."""
    for path in sorted(PACKAGE.rglob("*.py")):
        if path.relative_to(PACKAGE).parts[0] in ELSEWHERE or path.name == "rate_limited_log.py":
            continue
        source = path.read_text()
        if not re.search(rf"\.({'|'.join(LEVELS)})\b", source):  # parsing all files would take seconds
            continue
        for node in ast.walk(ast.parse(source)):
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Attribute)
                and node.func.attr in LEVELS
                and LOGGERS.search(ast.unparse(node.func.value))
            ):
                named = {keyword.arg: keyword.value for keyword in node.keywords}
                event = named.get("event")
                yield LogCall(
                    f"{path.name}:{node.lineno}",
                    LEVELS[node.func.attr],
                    event.value if isinstance(event, ast.Constant) else None,
                    tuple(name for name in named if name not in (None, "event")),
                    None in named,
                )


def other_events() -> str:
    """List the events that have no row in the table of the page, by level and with their fields."""
    in_table = re.findall(r"^\| `(\w+)` \|", (REFERENCE / "logs.md").read_text(), re.MULTILINE)
    levels: dict[str, dict[str | None, str]] = {level: {} for level in LEVELS.values()}
    for call in log_calls():
        if call.event not in in_table:
            fields = " ".join(["*member*"] * call.has_member_fields + [f"`{name}`" for name in call.fields])
            levels[call.level][call.event] = f"`{call.event}` ({fields})" if fields else f"`{call.event}`"
    return "".join(f"- **{level}:** {', '.join(sorted(events.values()))}.\n" for level, events in levels.items())


PARTS = {part.__name__: part for part in (common_options, commands, options, metrics, api, other_events)}


def current_text(page: Path) -> str:
    """Return the text of a page, with its generated parts as the code has them now."""
    return PART.sub(lambda found: f"{found[1]}\n{PARTS[found[2]]()}\n{found[3]}", page.read_text())


if __name__ == "__main__":
    for page in REFERENCE.glob("*.md"):
        page.write_text(current_text(page))
