"""Command-line parsers for the services, generated from the option table in ``server_settings``.

A mistake exits the program with one line on standard error and status 1. With a UsageError, twistd would first print
its whole help text on standard output.
"""

import getopt
import sys
from contextlib import suppress
from typing import Any, ClassVar, NoReturn

from twisted.logger import ILogObserver
from twisted.python import usage

from twisted_kv._version import __version__, program_name
from twisted_kv.server.process.json_log import JsonLogUnsupported, json_observer, text_observer
from twisted_kv.settings.server_settings import BadSettings, Kind, Settings, options_of, settings_from
from twisted_kv.storage.text_files import read_toml


class ServiceOptions(usage.Options):
    """Options of one service; after parsing, ``settings`` has the result.

    Subclasses set ``kind``, and get their parameters and flags from ``parameters_of`` and ``flags_of``.

    Attributes:
        examples: command lines at the end of the help text.
    """

    kind: ClassVar[Kind]
    examples: ClassVar[tuple[str, ...]]
    settings: Settings

    def __init__(self) -> None:
        super().__init__()
        self._repeated: dict[str, list[str]] = {}

    def parseOptions(self, options: Any = None) -> None:
        """Parse a command line.

        Raises:
            SystemExit: with one line that says what is wrong.
        """
        try:
            self._refuse_two_values(sys.argv[1:] if options is None else options)
            super().parseOptions(options)
        except usage.UsageError as error:
            raise SystemExit(self._error_line(f"{error} (--help lists the options)")) from None

    def getUsage(self, width: int | None = None) -> str:
        """Return the help text after its first line."""
        lines = "".join(f"  {example}\n" for example in self.examples)
        return f"{super().getUsage(width)}\nExamples:\n{lines}"

    def opt_version(self) -> NoReturn:
        """Print the version and exit."""
        sys.stdout.write(f"{program_name()} {__version__}\n")
        raise SystemExit(0)

    def postOptions(self) -> None:
        try:
            config = _read_config(self["config"]) if self["config"] else {}
            self.settings = self._read(self._given(), config, self["config"] or "")
        except BadSettings as error:
            raise SystemExit(self._error_line(str(error))) from None

    def observer(self) -> ILogObserver | None:
        """Return the log observer, or None to use twistd's.

        Raises:
            SystemExit: with one line that says why the log format cannot be used.
        """
        if self.settings.log_format == "text":
            return text_observer(self.parent)
        try:
            return json_observer(self.parent)
        except JsonLogUnsupported as error:
            raise SystemExit(self._error_line(str(error))) from None

    def _read(self, given: dict[str, Any], config: dict[str, Any], file: str) -> Settings:
        return settings_from(self.kind, given, config, file)

    def _refuse_two_values(self, words: list[str]) -> None:
        """Raise UsageError if a single-valued option has two values, of which Twisted would use the last."""
        repeating, first = {f"--{each.name}" for each in options_of(self.kind) if each.repeats}, dict[str, str]()
        with suppress(getopt.GetoptError):  # Twisted reports it
            for name, value in getopt.getopt(words, self.shortOpt, self.longOpt)[0]:
                if name not in repeating and first.setdefault(name, value) != value:
                    raise usage.UsageError(f"{name} is given more than once, but takes only one value")

    def _error_line(self, text: str) -> str:
        return f"kv-{self.kind}: {' '.join(text.split())}"

    def _given(self) -> dict[str, Any]:
        given: dict[str, Any] = dict(self._repeated)
        for option in options_of(self.kind):
            if option.flag:
                if self[option.name]:
                    given[option.name] = True
            elif not option.repeats and self[option.name] is not None:
                given[option.name] = self[option.name]
        return given

    def _add(self, name: str, text: str) -> None:
        self._repeated.setdefault(name, []).append(text)


class PeerOptions(ServiceOptions):
    """Options of a service whose replicas have a fixed list of peers."""

    def opt_peer(self, peer: str) -> None:
        """Endpoint of member N, as N=tcp:HOST:PORT. Repeat for each member, including this one."""
        self._add("peer", peer)


class ControllersOption(ServiceOptions):
    """The ``--controller`` option, for services that get their configurations from controllers."""

    def opt_controller(self, endpoint: str) -> None:
        """Controller endpoint, such as tcp:HOST:PORT. Repeat for each controller."""
        self._add("controller", endpoint)


def parameters_of(kind: Kind) -> list[list[Any]]:
    """Return ``optParameters``: all options with one argument, and ``--config``."""
    rows: list[list[Any]] = [
        [option.name, None, None, option.help] for option in options_of(kind) if not option.flag and not option.repeats
    ]
    return [["config", None, None, "TOML file with the same options; the command line takes precedence."], *rows]


def flags_of(kind: Kind) -> list[list[Any]]:
    """Return ``optFlags``: all options without an argument."""
    return [[option.name, None, option.help] for option in options_of(kind) if option.flag]


def _read_config(path: str) -> dict[str, Any]:
    try:
        return read_toml(path)
    except OSError as error:
        raise BadSettings(f"--config {path}: {error.strerror}") from None
    except ValueError as error:
        raise BadSettings(f"--config {path}: {error}") from None
