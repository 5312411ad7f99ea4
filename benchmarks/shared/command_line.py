"""Runs the command lines of the benchmarks.

Ctrl-C and SIGTERM raise ``Interrupted``, so that a benchmark stops all processes and reports the results so far.
"""

import signal
import sys
from collections.abc import Callable, Collection
from importlib.util import find_spec

import click


class Interrupted(BaseException):
    """The run was ended by a signal."""

    def __init__(self, signum: int) -> None:
        super().__init__(signum)
        self.signum = signum


def list_of(known: Collection[str]) -> Callable[[click.Context, click.Parameter, str], list[str]]:
    """Return a callback for click that parses a list of these names."""

    def parse(_: click.Context, __: click.Parameter, text: str) -> list[str]:
        chosen = list(dict.fromkeys(name.strip() for name in text.split(",")))
        if unknown := [name for name in chosen if name not in known]:
            raise click.BadParameter(f"{unknown[0]!r} is not one of {', '.join(known)}")
        return chosen

    return parse


def counts(_: click.Context, __: click.Parameter, text: str) -> list[int]:
    """Parse a list of positive numbers."""
    try:
        chosen = [int(each) for each in text.split(",")]
    except ValueError:
        chosen = [0]
    if min(chosen) < 1:
        raise click.BadParameter(f"{text!r} is not numbers like 1,64,256")
    return chosen


def require(module: str) -> None:
    """Fail at once if a load process could not import a module."""
    if find_spec(module) is None:
        raise click.ClickException(f"this benchmark needs the module {module}: pip install -e '.[bench]'")


def main(command: click.Command) -> None:
    """Run a command line and exit with its status."""

    def end(signum: int, _: object) -> None:
        # Ignore further signals during the clean-up.
        for each in (signal.SIGINT, signal.SIGTERM):
            signal.signal(each, signal.SIG_IGN)
        raise Interrupted(signum)

    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, end)
    try:
        sys.exit(command.main(standalone_mode=False))
    except click.ClickException as error:
        error.show()
        sys.exit(2)
