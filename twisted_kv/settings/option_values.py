"""Parses and validates the values of server options, from the command line or a TOML file.

Each reader raises ValueError with a text that says what is expected.
"""

import ipaddress
import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from twisted.internet.endpoints import quoteStringArgument

from twisted_kv.common.constants import (
    MIB,
)
from twisted_kv.common.memory.process_memory import SERVER_BYTES_MIN
from twisted_kv.storage.home_paths import expand_home
from twisted_kv.storage.path_checks import is_file
from twisted_kv.transport.endpoints import (
    INT_ERROR,
    check_endpoint,
    server_endpoint,
    split_list,
)


def split_numbered(text: str) -> tuple[int, str]:
    """Split ``N=REST`` at the first ``=``.

    >>> split_numbered("3=tls:example.org:7001:bindAddress=10.0.0.1")
    (3, 'tls:example.org:7001:bindAddress=10.0.0.1')
    """
    number, equals, rest = text.partition("=")
    if not equals or not (number.isascii() and number.isdigit()) or int(number) < 1:
        raise ValueError(f"{text!r} is not N=ENDPOINT with a number N of 1 or more")
    return int(number), rest


def read_text(raw: Any) -> str:
    """Validate a non-empty string."""
    if isinstance(raw, str):
        if not raw:
            raise ValueError("it is empty")
        return raw
    raise ValueError(f"{_format_value(raw)} is {_type_name(raw)}, not text: write text in quotes")


def read_texts(raw: Any) -> list[str]:
    """Validate a list of non-empty strings."""
    if isinstance(raw, str):
        raise ValueError(f"one text, not an array: write [{_format_value(raw)}]")
    if not isinstance(raw, list):
        raise ValueError(f"{_format_value(raw)} is {_type_name(raw)}, not an array of texts")
    return [read_text(each) for each in raw]


def number(least: int, most: int | None = None) -> Callable[[Any], int]:
    """Return a reader that accepts integers from ``least`` to ``most``, given as numbers or as strings."""

    def read(raw: Any) -> int:
        if isinstance(raw, bool) or not isinstance(raw, str | int):
            raise ValueError(f"{_format_value(raw)} is not a whole number")
        try:
            read = int(raw)
        except ValueError:
            raise ValueError(f"{raw!r} is not a number") from None
        if read < least or (most is not None and read > most):
            raise ValueError(
                f"{read} is out of range: it must be {least} {'or more' if most is None else f'to {most}'}"
            )
        return read

    return read


def read_log_bytes(raw: Any) -> int:
    """Return a number of bytes, or -1 for no limit."""
    return _or_never(raw, "bytes")


def read_seconds(raw: Any) -> int:
    """Return a number of seconds, or -1 for never."""
    return _or_never(raw, "seconds")


def _or_never(raw: Any, unit: str) -> int:
    read = number(-1)(raw)
    if read == 0:
        raise ValueError(f"0 is out of range: give a positive number of {unit}, or -1 for never")
    return read


def read_size(raw: Any) -> int:
    """Parse a size into bytes. K, M, G and T are powers of 1,024, as in systemd; KB, MB … are powers of 1,000.

    >>> read_size("1.5G"), read_size("512 MiB"), read_size("2gb")
    (1610612736, 536870912, 2000000000)
    """
    found = _SIZE.fullmatch(str(raw).strip().lower()) if type(raw) in (str, int) else None
    if found is None:
        raise ValueError(f"{_format_value(raw)} is not a size: write it like 512M or 4G")
    base: int = 1000 if found["ending"] == "b" else 1024
    return int(float(found["number"]) * base ** (1 + "kmgt".index(found["prefix"]) if found["prefix"] else 0))


def read_memory(raw: Any) -> int:
    """Parse a server's memory limit into bytes."""
    size = read_size(raw)
    if not SERVER_BYTES_MIN <= size < 1 << 60:
        raise ValueError(f"{size:,} bytes are out of range: give {SERVER_BYTES_MIN // MIB}M or more, with the unit")
    return size


_SIZE: Final = re.compile(r"(?P<number>[0-9]{1,20}(\.[0-9]+)?) ?(?P<prefix>[kmgt]?)(?P<ending>b|i|ib|)")


def read_flag(raw: Any) -> bool:
    """Return a boolean."""
    if isinstance(raw, bool):
        return raw
    if raw in ("true", "false"):
        raise ValueError(f"{_format_value(raw)} is text: write {raw} without quotes")
    raise ValueError(f"{_format_value(raw)} is neither true nor false")


def read_directory(raw: Any) -> Path:
    """Return an absolute path; relative ones start at the working directory."""
    text = read_text(raw)
    if "\0" in text:
        raise ValueError(f"{text!r} cannot be the name of a directory")
    return Path(expand_home(text)).absolute()


def read_file(raw: Any) -> Path:
    """Return the absolute path of an existing file."""
    path = read_directory(raw)
    try:
        found = is_file(path)
    except OSError as error:  # for example, the name is too long
        raise ValueError(f"{path}: {error.strerror}") from None
    if not found:
        raise ValueError(f"{path} is not a file")
    return path


def read_server_endpoint(raw: Any) -> str:
    """Return a Twisted server endpoint."""
    text = str(raw) if type(raw) is int else read_text(raw)
    try:
        server_endpoint(None, text)
    except ValueError as error:
        raise ValueError(f"{plain(error)}{_suggest_binding(text)}") from None
    return text


def read_client_endpoint(raw: Any) -> str:
    """Return a Twisted client endpoint."""
    try:
        check_endpoint(read_text(raw))
    except ValueError as error:
        raise ValueError(plain(error)) from None
    return read_text(raw)


def plain(error: ValueError) -> str:
    """Return the message of an endpoint error without the wording of Python's ``int``.

    >>> plain(ValueError("bad endpoint 'tcp:x': invalid literal for int() with base 10: 'x'"))
    "bad endpoint 'tcp:x': 'x' is not a number"
    """
    return INT_ERROR.sub(r"\1 is not a number", str(error))


def _suggest_binding(text: str) -> str:
    """Suggest the server endpoint for an address in client form, like ``tcp:HOST:PORT``. Otherwise return ""."""
    meant = _ADDRESS.fullmatch(text)
    if meant is None:
        return ""
    host = meant["host"] or "127.0.0.1"
    try:
        interface = str(ipaddress.ip_address(host))
    except ValueError:
        interface = "127.0.0.1" if host == "localhost" else "ADDRESS"
    return f"; a server binds tcp:{meant['port']}:interface={quoteStringArgument(interface)}"


_ADDRESS: Final = re.compile(r"(?:(?:tcp|tls):)?(?:\[?(?P<host>[^\[\]=]+)\]?:)?(?P<port>[0-9]{1,5})")


def read_peers(raw: Any) -> Mapping[int, str]:
    """Return node → client endpoint, sorted by node, from texts ``N=ENDPOINT``."""
    peers: dict[int, str] = {}
    for text in read_texts(raw):
        node, endpoint = split_numbered(text)
        if node in peers:
            raise ValueError(f"node {node} is listed twice")
        if endpoint in peers.values():
            raise ValueError(f"{endpoint} is listed twice")
        peers[node] = read_client_endpoint(endpoint)
    return frozendict(sorted(peers.items()))


def read_controllers(raw: Any) -> tuple[str, ...]:
    """Return client endpoints, without duplicates."""
    endpoints = tuple(
        dict.fromkeys(read_client_endpoint(each) for text in read_texts(raw) for each in split_list(text))
    )
    if not endpoints:
        raise ValueError("it contains no endpoint")
    return endpoints


def read_space(raw: Any) -> str:
    """Validate the name of a zone or of an etcd space. A space's name becomes part of a hash tag."""
    text = read_text(raw)
    if _SPACE_NAME.fullmatch(text) is None:
        raise ValueError(f"{text!r} is not a valid name: use 1 to 64 letters, digits and . _ -")
    return text


_SPACE_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")


def read_names(raw: Any) -> tuple[str, ...]:
    """Parse addresses and DNS names, given as an array or as a comma-separated string."""
    return tuple(dict.fromkeys(map(read_address, raw.split(",") if isinstance(raw, str) else read_texts(raw))))


def read_address(raw: Any) -> str:
    """Return the IP address or the DNS name of a host, in its usual spelling.

    >>> read_address("[0::1]"), read_address("KV1.example.org")
    ('::1', 'kv1.example.org')
    """
    text = read_text(raw).strip().lower()
    try:
        address = ipaddress.ip_address(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
    except ValueError:
        # A name that ends in a number is a mistyped address.
        if _DNS_NAME.fullmatch(text) is None or text.rpartition(".")[2].isdecimal():
            advice = "; the port is set by --port" if _ADDRESS.fullmatch(text) and ":" in text else ""
            raise ValueError(f"{text!r} is neither an IP address nor a DNS name{advice}") from None
        return text
    if address.is_unspecified:
        raise ValueError(f"others cannot connect to {text}: give the address at which they reach this machine")
    return str(address)


_DNS_NAME: Final = re.compile(r"(?=.{1,253}$)([a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?(\.(?!$)|$))+")


def read_contact(raw: Any) -> tuple[str, int | None]:
    """Return the address and the port of ``ADDRESS[:PORT]``.

    >>> read_contact("kv1:7100"), read_contact("::1")
    (('kv1', 7100), ('::1', None))
    """
    found = re.fullmatch(r"(?:tcp:|tls:)?([^:]+|\[.+\]):([0-9]+)", read_text(raw))
    return (read_address(found[1]), number(1, 65535)(found[2])) if found else (read_address(raw), None)


def one_of(*words: str) -> Callable[[Any], str]:
    """Return a reader that accepts only the given words."""

    def read(raw: Any) -> str:
        word = read_text(raw)
        if word not in words:
            raise ValueError(f"{word!r} is neither {' nor '.join(words)}")
        return word

    return read


def _format_value(raw: Any) -> str:
    """Return a value as TOML would show it, cut after 60 characters."""
    shown = repr(raw) if isinstance(raw, str) else json.dumps(raw, ensure_ascii=False, default=str)
    return shown if len(shown) <= 60 else f"{shown[:60]}…"


def _type_name(raw: Any) -> str:
    names = {bool: "a boolean", int: "a number", float: "a number", list: "an array", dict: "a table"}
    return names.get(type(raw), "a date or time")
