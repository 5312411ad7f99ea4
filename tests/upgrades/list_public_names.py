"""Lists names that users and their programs use: imports, errors, events, metrics, options and exit statuses.

``write_interface.py`` lists those of a release, the tests those of today's.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

import click
import msgspec
from twisted.application.service import IServiceMaker
from twisted.plugin import getPlugins

import twisted_kv
from twisted_kv import errors
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.web.all_metrics import METRICS

PRINTED: Final = {
    "status": "twisted_kv.operations.cluster_status.report:ClusterReport",
    "host list": "twisted_kv.operations.hosts.messages:Overview",
}
"""Command → the class whose fields it prints as JSON."""

KEYWORD: Final = "keyword "
KINDS: Final = {
    inspect.Parameter.POSITIONAL_ONLY: "",
    inspect.Parameter.POSITIONAL_OR_KEYWORD: "",
    inspect.Parameter.VAR_POSITIONAL: "*",
    inspect.Parameter.KEYWORD_ONLY: KEYWORD,
    inspect.Parameter.VAR_KEYWORD: "**",
}


def interface() -> dict[str, Any]:
    """Return the parts of the interface that every version lists in the same way, as JSON values."""
    return {
        "errors": errors_listed(),
        "events": events(),
        "metrics": {name: [metric.kind, *metric.labels] for name, metric in METRICS.items()},
        "ready": sorted(file.name for file in Path(import_module("twisted_kv.web").__path__[0], "ready").iterdir()),
        "services": services(),
        "commands": dict(commands(cli, "twisted-kv")),
        "exit statuses": {status.name: status.value for status in ExitStatus},
    }


def documented(page: str) -> Iterator[str]:
    """Yield the paths of the objects and members in the text of ``docs/reference/autodoc.inc``.

    Users do not call a class that is written with ``()``, so its parameters count only if they are its fields.
    """
    directive = r"^\.\. auto\w+:: ([\w.]+)\.(\w+)(\(\))?\n(   :members:.*)?"
    for module, name, is_result, members in re.findall(directive, page, re.MULTILINE):
        thing = resolve_name(path := f"{module}:{name}")
        if not is_result or hasattr(thing, "__match_args__"):
            yield path
        named = members.replace(",", "").split()[1:] or (vars(thing) if members else ())
        yield from (f"{path}.{each}" for each in named if not each.startswith("_"))
    for module in ("twisted_kv", "twisted_kv.asyncio", "twisted_kv.blocking"):
        yield from (f"{module}:{name}" for name in resolve_name("twisted_kv.adapters.shared_names:__all__"))


def shown(page: str) -> Iterator[str]:
    """Yield the dotted names in a page, and the names that its examples import."""
    yield from re.findall(r"(?<![\w/])twisted_kv(?:\.\w+)+", page)
    for module, names in re.findall(r"from (twisted_kv[\w.]*) import (\w+(?:, \w+)*)", page):
        yield from (f"{module}.{name}" for name in names.split(", "))


def imports(paths: Iterable[str]) -> dict[str, Any]:
    """Return the parameters of objects and methods, as far as these exist."""
    found: dict[str, Any] = {}
    for path in paths:
        with suppress(ImportError, AttributeError):
            found[path] = parameters(resolve_name(path))
    return found


def script_functions() -> dict[str, list[str]]:
    """Return the parameters of each remote name for scripts."""
    functions = [
        resolve_name(f"twisted_kv.listeners.script_api:{server}_functions")(None) for server in ("group", "controller")
    ]
    return {name: parameters(function) for table in functions for name, function in table.items()}


def printed_fields() -> dict[str, list[str]]:
    """Return the JSON fields of the commands in ``PRINTED``; an inner field follows its outer one after a dot."""

    def fields(kind: Any, outer: str) -> Iterator[str]:
        for field in getattr(kind, "fields", ()):
            if field.name != "raw":  # ``status`` keeps a server's whole answer there.
                yield outer + field.encode_name
                yield from fields(field.type, f"{outer}{field.encode_name}.")
        for inner in (*getattr(kind, "types", ()), getattr(kind, "item_type", None), getattr(kind, "value_type", None)):
            yield from fields(inner, outer) if inner else ()

    return {name: [*fields(msgspec.inspect.type_info(resolve_name(path)), "")] for name, path in PRINTED.items()}


def parameters(thing: Any) -> list[str]:
    """Return the names of parameters in order, with ``=`` behind those that have a default."""
    try:
        signature = inspect.signature(thing)
    except TypeError, ValueError:
        return []
    return [
        KINDS[each.kind] + each.name + ("=" if each.default is not each.empty else "")
        for each in signature.parameters.values()
    ]


def errors_listed() -> dict[str, Any]:
    """Return the attributes and base classes of each error class."""
    found = {}
    for name in errors.__all__:
        kind = getattr(errors, name)
        if isinstance(kind, type) and issubclass(kind, errors.KVError):
            bases = [base.__name__ for base in kind.__mro__ if issubclass(base, errors.KVError)]
            path = f"{kind.__module__}.{kind.__qualname__}"
            found[path] = {"definite": kind.definite, "retryable": kind.retryable, "bases": bases}
    return found


def events() -> dict[str, list[str]]:
    """Return the fields of every event that is logged, by its name."""
    found: dict[str, set[str]] = {}
    sources = map(Path.read_text, sorted(Path(twisted_kv.__path__[0]).rglob("*.py")))
    for source in filter(re.compile(r"event\s*=").search, sources):  # parsing all files would take seconds
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call):
                fields = {keyword.arg: keyword.value for keyword in node.keywords}
                event = fields.pop("event", None)
                if isinstance(event, ast.Constant):
                    of_member = {"kind", "gid", "node"} if fields.pop(None, None) else set()
                    found.setdefault(str(event.value), set()).update(of_member, filter(None, fields))
    return {event: sorted(fields) for event, fields in sorted(found.items())}


def services() -> dict[str, list[str]]:
    """Return the long options of every service of twistd; those that take a value end with ``=``."""
    makers = [maker for maker in getPlugins(IServiceMaker) if maker.tapname.startswith("kv-")]
    return {maker.tapname: sorted(maker.options().longOpt) for maker in makers}


def commands(command: click.Command, name: str) -> Iterator[tuple[str, list[str]]]:
    """Yield every command with its arguments and options: ``...`` is repeatable, ``=`` takes a value."""
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    options = [each for each in command.params if isinstance(each, click.Option)]
    yield (
        name,
        [
            *map(argument, range(len(arguments)), arguments, strict=False),
            *[word for each in options for word in written(each)],
        ],
    )
    for part, inner in getattr(command, "commands", {}).items():
        yield from commands(inner, f"{name} {part}")


def argument(place: int, given: click.Argument) -> str:
    """Return the place of an argument; in brackets if it can be left out."""
    named = f"WORD{place}" + ("..." if given.nargs == -1 else "")
    return named if given.required else f"[{named}]"


def written(option: click.Option) -> Iterator[str]:
    """Yield the names of an option, with the words that it takes."""
    value = "" if option.is_flag else "=" + "|".join(getattr(option.type, "choices", ()))
    for name in option.opts:
        yield f"{name}{value}{'...' if option.multiple else ''}"
