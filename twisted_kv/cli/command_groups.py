"""The root command ``twisted-kv``, and the classes that lay out the help of all commands."""

import sys
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from itertools import groupby
from typing import Any, Final

import click

from twisted_kv._version import __version__, program_name
from twisted_kv.cli.options import CommonOption, ConnectionOptions, check_utf8, connection_options

COMMANDS_OF_OTHER_STORES: Final = {
    "set": "put",
    "del": "delete",
    "rm": "delete",
    "remove": "delete",
    "keys": "scan",
    "list": "scan",
    "ls": "scan",
    "items": "scan",
    "du": "usage",
    "import": "load",
    "export": "dump",
    "snapshot": "backup",
}
"""Maps the command names of other stores to their equivalents here."""

COMMON_OPTIONS_HELP: Final = (
    "This command also takes -c EP, --timeout, --json, and the TLS and login options; see 'twisted-kv --help'. "
    "EP is a server endpoint, such as tcp:HOST:PORT."
)
COMMANDS: Final = {
    "data": ("get", "put", "append", "puthash", "delete", "incr", "scan", "txn"),
    "usage": ("usage",),
    "backups": ("load", "dump", "copy-redis", "backup", "verify-backup", "restore"),
    "archiving": ("archive",),
    "changes": ("changes", "undo"),
    "coordination": ("watch", "lock", "once", "elect", "holders"),
    "queues": ("queue",),
    "topics": ("topic",),
    "jobs": ("mapreduce",),
    "hosts": ("host", "balance"),
    "groups": ("join", "leave", "move", "query", "readdress", "abandon", "plan"),
    "members": ("member",),
    "recover": ("recover",),
    "security": ("certs", "user", "audit"),
    "quotas": ("quota",),
    "init": ("init",),
    "status": ("status", "top", "shard"),
    "probe": ("probe",),
    "replicas": ("hash", "inspect"),
    "testing": ("demo", "simulate", "explore", "bench"),
    "support": ("debug", "completion"),
}
"""The commands of each module in ``cli/commands``. The help lists them in this order."""


class _SingleValues(click.Command):
    """A command that rejects two values for a single-valued option, where click would use the last."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        collecting = [copy(each) for each in self.params]
        singles = [each for each in collecting if isinstance(each, click.Option) and not each.multiple]
        for option in singles:
            option.multiple = True
        given = click.Command(self.name, params=collecting).make_parser(ctx).parse_args([*args])[0]
        for option in singles:
            values = given.get(option.name or "", [])
            if any(value != values[0] for value in values) and not ctx.resilient_parsing:
                ctx.fail(f"{option.opts[-1]} is given more than once, but takes only one value.")
        return super().parse_args(ctx, args)


class Subcommand(_SingleValues):
    """A command whose help lists its own options, and only refers to the common ones."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(ctx, formatter)
        if any(isinstance(parameter, CommonOption) for parameter in self.params):
            with formatter.section("Common options"):
                formatter.write_text(COMMON_OPTIONS_HELP)


class SubcommandGroup(_SingleValues, click.Group):
    """A group of commands, such as ``twisted-kv member``."""

    command_class = Subcommand
    group_class = type

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        _write_summaries(formatter, "Commands", self.commands.values())


def _write_summaries(formatter: click.HelpFormatter, title: str, commands: Iterable[click.Command]) -> None:
    """List commands with the first sentence of their help, wrapping long sentences that click would truncate."""
    with formatter.section(title):
        formatter.write_dl([(str(command.name), command.get_short_help_str(sys.maxsize)) for command in commands])


class SectionedGroup(_SingleValues, click.Group):
    """A click group whose help lists the commands by section.

    Args:
        order: the names of all commands. Commands and sections are kept in this order, regardless of import order.

    Attributes:
        titles: the section title for each command name.
    """

    def __init__(self, *arguments: Any, order: Sequence[str], **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._order = order
        self.titles: dict[str, str] = {}

    def add_section(self, title: str) -> Section:
        """Return a section of the help, to which commands can be added."""
        return Section(self, title)

    def add_to_section(self, title: str, command: click.Command) -> None:
        """Add a command."""
        self.add_command(command)
        self.titles[str(command.name)] = title
        self.commands = dict(sorted(self.commands.items(), key=lambda item: self._order.index(item[0])))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError:
            ours = COMMANDS_OF_OTHER_STORES.get(args[0])
            if ours is None:
                raise
            raise click.UsageError(f"No such command {args[0]!r}: use {ours!r}.", ctx) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, commands in groupby(self.commands.values(), lambda command: self.titles[str(command.name)]):
            _write_summaries(formatter, title, commands)


class Section:
    """A section of the help, to which commands are added."""

    def __init__(self, root: SectionedGroup, title: str) -> None:
        self._root = root
        self._title = title

    def command(self, name: str | None = None, **named: Any) -> Callable[[Callable[..., Any]], click.Command]:
        """Add a command. This takes the same arguments as ``click.Group.command``."""
        return lambda function: self.add(click.command(name, Subcommand, **named)(function))

    def group(self, name: str | None = None, **named: Any) -> Callable[[Callable[..., Any]], click.Group]:
        """Add a group of commands. This takes the same arguments as ``click.Group.group``."""

        def added(function: Callable[..., Any]) -> click.Group:
            group: click.Group = click.group(name, SubcommandGroup, **named)(function)
            self.add(group)
            return group

        return added

    def add(self, command: click.Command) -> click.Command:
        """Add an existing command."""
        self._root.add_to_section(self._title, command)
        return command


@click.group(
    cls=SectionedGroup,
    order=[name for names in COMMANDS.values() for name in names],
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(__version__, prog_name=program_name())
@connection_options
@click.pass_context
def cli(ctx: click.Context, /, **options: Any) -> None:
    """A sharded, replicated, linearizable key/value store.

    \b
    twistd -n kv-node --data DIR          start a single-process store
    twisted-kv put greeting hello         write a key
    twisted-kv demo                       try a cluster on this machine

    EP is the endpoint of a server: tcp:HOST:PORT, or tls:HOST:PORT if the server uses TLS. Without -c, commands connect
    to the local kv-node at tcp:127.0.0.1:7000. The options below can also follow the command name.

    Exit status: 0 success, 1 rejected or not found, 2 usage error, 3 outcome unknown, 4 unavailable or overloaded.
    """
    check_utf8(ctx)
    ctx.obj = ConnectionOptions.from_environment().with_options(options)
