"""Options that all commands share, such as controllers and credentials.

The options can appear before or after the command name. The later one wins, with a warning, so that it can override an
option in an alias. settings/connection combines them with the environment. Secrets are read from files, because other
users can see the command line.
"""

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial, wraps
from typing import Any, ClassVar, Final

import click

from twisted_kv import Credentials
from twisted_kv.cli.command_runner import write_error
from twisted_kv.client.batching.pending_calls import SECONDS_MAX
from twisted_kv.common.constants import (
    CALL_TIMEOUT_SECONDS,
    NODE_ENDPOINT,
    VALUE_BYTES_CEILING,
)
from twisted_kv.errors import BadRequest, CommandRefused, ValueTooLarge
from twisted_kv.settings import client_environment
from twisted_kv.settings.connection import VARIABLES, ConnectionSettings
from twisted_kv.settings.credentials import load_security, make_login
from twisted_kv.settings.option_values import plain
from twisted_kv.storage.home_paths import expand_home
from twisted_kv.transport.endpoints import check_endpoint, check_secured, split_list
from twisted_kv.transport.network import PBNetwork


@dataclass(frozen=True)
class ConnectionOptions(ConnectionSettings):
    """Values of the options that all commands share.

    Attributes:
        timeout: the timeout of each call, in seconds.
        as_json: whether to print JSON.
    """

    timeout: float | None = None
    as_json: bool = False

    @cached_property
    def credentials(self) -> Credentials | None:
        """The credentials for the servers, or None without TLS.

        Raises:
            CommandRefused: the options contradict each other, or a file cannot be read.
        """
        with _refusing():
            credentials = self.find_credentials()
        load_security(credentials)
        return credentials

    def network(self, reactor: Any) -> PBNetwork:
        """Return a network for requests to individual servers."""
        credentials = self.credentials
        return PBNetwork(reactor, security=load_security(credentials), login=make_login(credentials))

    @property
    def endpoints(self) -> list[str]:
        """The controllers' client endpoints. With credentials, endpoints without TLS are refused."""
        with _refusing():
            endpoints, credentials = self.find_store()
        return [parse_endpoint(endpoint, credentials is not None) for endpoint in endpoints]

    @property
    def names_controllers(self) -> bool:
        """Whether the options or the environment name controllers."""
        return bool(self.controllers or self.data or self.credentials_file)

    @property
    def timeout_seconds(self) -> float:
        """Timeout of each call."""
        return self.timeout or CALL_TIMEOUT_SECONDS


@contextmanager
def _refusing() -> Iterator[None]:
    try:
        yield
    except BadRequest as error:
        raise CommandRefused(error.text) from None


def pass_connection_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the common options to a command, which gets them as a ``ConnectionOptions`` in its first argument."""

    @connection_options
    @click.pass_context
    @wraps(function)
    def command(context: click.Context, /, **arguments: Any) -> Any:
        check_utf8(context)
        options = context.obj.with_options({name: arguments.pop(name) for name in _OPTION_NAMES})
        _warn_of_overridden(context.find_root(), options)
        return function(options, **arguments)

    return command


def _warn_of_overridden(root: click.Context, options: ConnectionOptions) -> None:
    """Warn about options before the command name that are overridden by options after it."""
    typed = root.params
    for option in root.command.params:
        if (name := option.name) in _OPTION_NAMES and typed.get(name) and typed[name] != getattr(options, name):
            write_error(f"warning: {option.opts[-1]} before the command is overridden by an option after it")


def check_utf8(context: click.Context) -> None:
    """Check that all arguments are UTF-8, except VALUE, which may be bytes, and file names.

    Raises:
        BadParameter: an argument is not UTF-8.
    """
    for parameter in context.command.params:
        if parameter.type is not click.STRING or parameter.name == "value" or parameter.metavar in ("FILE", "DIR"):
            continue
        given = context.params.get(parameter.name or "")
        for text in given if isinstance(given, tuple) else (given or "",):
            if any("\ud800" <= letter <= "\udfff" for letter in text):
                raise click.BadParameter(f"{text!r} is not valid UTF-8", context, parameter)


_CREDENTIAL_OPTIONS: Final = (
    ("tls-ca", "FILE", "CA certificate for the servers (PEM); enables TLS."),
    ("tls-cert", "FILE", "Client certificate (PEM)."),
    ("tls-key", "FILE", "Private key for --tls-cert (PEM), readable only by its owner."),
    ("tls-label", "LABEL", "Cluster name, if no client certificate provides it."),
    ("user", "NAME", "Log in as this user, instead of using a certificate."),
    ("secret-file", "FILE", "File with the password for --user; '-' reads standard input."),
)
_OPTION_NAMES: Final = (*VARIABLES, "timeout", "as_json")
_TECHNICAL_BOUND_MIN: Final = 10**12
"""An upper bound this large is mentioned only to a user who has exceeded it."""


class NumberRange(click.ParamType):  # type: ignore[type-arg]  # of a later click than the oldest allowed
    """A number in a range. Unlike click's ranges, it rejects nan, and describes its bounds in words.

    Args:
        least, most: the bounds. ``most`` is None if there is no upper bound.
        min_open, max_open: whether the bound itself is rejected.
    """

    name = "number"
    _noun: ClassVar[str] = "a number"
    _parse: ClassVar[type] = float

    def __init__(self, least: float, most: float | None = None, min_open: bool = False, max_open: bool = False) -> None:
        self._least, self._most = least, most
        self._min_open, self._max_open = min_open, max_open

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            number = self._parse(value)
        except ValueError:
            self.fail(f"{value!r} is not {self._noun}", param, ctx)
        if number != number:
            self.fail("it is not a number", param, ctx)
        is_low = number < self._least or (self._min_open and number == self._least)
        is_high = self._most is not None and (number > self._most or (self._max_open and number == self._most))
        if is_low or is_high:
            self.fail(f"{value} is out of range: it must be {self._bounds(is_low)}", param, ctx)
        return number

    def _bounds(self, is_low: bool) -> str:
        least, most = (f"{bound or 0:,}".removesuffix(".0") for bound in (self._least, self._most))
        lower = f"{'above' if self._min_open else 'at least'} {least}"
        if self._most is None or (is_low and self._most >= _TECHNICAL_BOUND_MIN):
            return lower
        return f"{lower} and {'below' if self._max_open else 'at most'} {most}"


class IntegerRange(NumberRange):
    """A whole number in a range."""

    name = "integer"
    _noun = "a whole number"
    _parse = int


class GroupsParameter(IntegerRange):
    """The value of ``--groups``."""

    _noun = "auto, max or a whole number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return value if value in ("auto", "max") else super().convert(value, param, ctx)


class CommonOption(click.Option):
    """An option that all commands share. Only ``twisted-kv --help`` explains it; shells complete it everywhere."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        return super().get_help_record(ctx) if ctx.parent is None else None


class _HomeExpanding(click.ParamType):  # type: ignore[type-arg]  # of a later click than the oldest allowed
    """Expands ``~`` where the shell does not, as in ``--out=~/cluster``."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(expand_home(value) if isinstance(value, str) else value, param, ctx)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class PathParameter(_HomeExpanding, click.Path):
    """The path of a file or directory."""


class FileParameter(_HomeExpanding, click.File):
    """A file to open, or - for standard input."""


def connection_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``-c``, ``--timeout``, ``--json`` and the credential options to a command."""
    common = partial(click.option, cls=CommonOption)
    for option in (
        *(common(f"--{name}", metavar=what, help=text) for name, what, text in reversed(_CREDENTIAL_OPTIONS)),
        common(
            "--credentials",
            "credentials_file",
            metavar="FILE",
            help="Credentials file with the cluster's addresses and a login, from 'user set --out'.",
        ),
        common(
            "--data",
            metavar="DIR",
            help="Connect as an administrator, using the local kv-host's data directory.",
        ),
        common("--json", "as_json", is_flag=True, help="Print the result as JSON."),
        common(
            "--timeout",
            type=NumberRange(0, SECONDS_MAX, min_open=True),
            metavar="SECONDS",
            help=f"Time limit for each call (default {CALL_TIMEOUT_SECONDS:g}).",
        ),
        common(
            "-c",
            "--controller",
            "controllers",
            multiple=True,
            metavar="EP",
            help=f"Endpoint of a host, controller or kv-node (default {NODE_ENDPOINT}). Repeat the option for "
            "several, or separate them with commas.",
        ),
    ):
        function = option(function)
    return function


def read_value(argument: str) -> str | bytes:
    """Return a VALUE argument, or standard input if it is ``-``. The result is bytes if it is not UTF-8.

    Raises:
        ValueTooLarge: no cluster accepts it. Nothing is read beyond the limit.
    """
    raw = sys.stdin.buffer.read(VALUE_BYTES_CEILING + 1) if argument == "-" else os.fsencode(argument)
    if len(raw) > VALUE_BYTES_CEILING:
        raise ValueTooLarge(f"the value has more than {VALUE_BYTES_CEILING} bytes, which no cluster accepts")
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw


def read_secret(path: str) -> str:
    """Return the secret in a file; - is standard input. Raises CommandRefused if there is none."""
    try:
        return client_environment.read_secret(path)
    except ValueError as error:
        raise CommandRefused(str(error)) from None


def parse_group(argument: str) -> tuple[int, list[str]]:
    """Parse ``GID=EP,EP`` into a gid and endpoints. The controllers check whether the gid exists."""
    gid, equals, endpoints = argument.partition("=")
    try:
        number = int(gid)
    except ValueError:
        number = 0
        equals = ""
    if not equals:
        raise click.BadParameter(f"{argument!r} is not GID=EP,EP,EP", param_hint="GID=EP,EP,EP")
    listed = [parse_endpoint(endpoint) for endpoint in split_list(endpoints)]
    twice = next((endpoint for index, endpoint in enumerate(listed) if endpoint in listed[:index]), None)
    if twice is not None:
        raise click.BadParameter(f"{twice} is listed twice", param_hint="GID=EP,EP,EP")
    return number, listed


def parse_groups(arguments: Iterable[str]) -> dict[int, list[str]]:
    """Parse several ``GID=EP,EP`` arguments into endpoints by gid."""
    groups: dict[int, list[str]] = {}
    for gid, endpoints in map(parse_group, arguments):
        if groups.setdefault(gid, endpoints) != endpoints:
            raise click.BadParameter(
                f"group {gid} is given twice: list its endpoints after one =, separated by commas",
                param_hint="GID=EP,EP,EP",
            )
    return groups


def parse_endpoint(endpoint: str, needs_tls: bool = False) -> str:
    """Return a client endpoint after checking that Twisted can parse it, and that it uses TLS if required."""
    if not endpoint.strip():
        raise click.BadParameter(
            "the endpoint between two commas, or after the last one, is empty", param_hint="endpoint"
        )
    try:
        (check_secured if needs_tls else check_endpoint)(endpoint)
    except ValueError as error:
        raise click.BadParameter(plain(error), param_hint="endpoint") from None
    return endpoint
