"""Runs the command line: imports the given command, executes it, and exits with its status."""

import sys
from collections.abc import Collection, Sequence
from importlib import import_module
from typing import NoReturn

import click

from twisted_kv.cli.command_groups import COMMANDS, cli
from twisted_kv.cli.command_runner import ExitStatus, error_line, exit_status, write_error
from twisted_kv.cli.stdio import prepare_streams, restart_in_utf8
from twisted_kv.errors import CommandRefused, KVError


def import_commands(arguments: Collection[str] = ()) -> None:
    """Import the commands that these arguments may refer to. Help, completion and unknown commands need them all."""
    modules = [module for module, names in COMMANDS.items() if not set(names).isdisjoint(arguments)]
    if not modules or "--help" in arguments or "-h" in arguments:
        modules = [*COMMANDS]
    for module in modules:
        import_module(f"twisted_kv.cli.commands.{module}")


def main(argv: Sequence[str] | None = None) -> NoReturn:
    """Run the command line and exit with its status. An error is one line on standard error."""
    if argv is None:
        restart_in_utf8()
    prepare_streams()
    try:
        status = cli.main(args=argv, prog_name="twisted-kv", standalone_mode=False)
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        status = ExitStatus.UNPARSED
    except click.UsageError as error:
        usage = f"{error.ctx.command_path} --help" if error.ctx else "twisted-kv --help"
        write_error(f"{error.format_message()}{_dash_advice(error)} (see {usage})")
        status = ExitStatus.UNPARSED
    except click.ClickException as error:
        write_error(error.format_message())
        status = ExitStatus.NO
    except (CommandRefused, KVError, OSError) as error:
        write_error(error_line(error))
        status = exit_status(error)
    except click.Abort, KeyboardInterrupt:
        status = ExitStatus.INTERRUPTED
    sys.exit(int(status or 0))


def _dash_advice(error: click.UsageError) -> str:
    """Return advice if an unknown option may be meant as an argument, as -5 in ``put balance -5``."""
    if not isinstance(error, click.NoSuchOption) or error.ctx is None:
        return ""
    arguments = [each.make_metavar(error.ctx) for each in error.ctx.command.params if isinstance(each, click.Argument)]
    if not arguments:
        return ""
    return f" Put -- before an argument that begins with a dash: {error.ctx.command_path} -- {' '.join(arguments)}"
