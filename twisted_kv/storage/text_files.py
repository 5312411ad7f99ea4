"""Decodes text files as editors and PowerShell save them: in UTF-8 or UTF-16, with any line endings.

Every file that a person writes for this program is read through this module: configurations, descriptions, passwords,
and keys to load. The encoding is chosen by the function with which ``json.loads`` decodes bytes. Legacy code pages
cannot be distinguished from each other, so a file that uses one is rejected.
"""

import io
import json
import re
import unicodedata
from typing import Any, Final
lazy import tomllib

from twisted_kv.common.constants import MIB
from twisted_kv.storage.home_paths import expand_home

TOML_BYTES_MAX: Final = MIB
SAVE_AS_UTF8: Final = "save the file as uncompressed text in the encoding UTF-8"


class NotText(ValueError):
    """The content is not text. The one-line message says why, and what to do."""


def decode_text(raw: bytes) -> str:
    """Decode a file's contents, leaving its line endings unchanged.

    Raises:
        NotText: it is binary, or has another encoding.

    >>> decode_text(b"\\xff\\xfea\\0"), decode_text(b"a\\0"), decode_text(b"\\xef\\xbb\\xbfa"), decode_text(b"a")
    ('a', 'a', 'a', 'a')
    """
    try:
        text = raw.decode(json.detect_encoding(raw))
    except UnicodeDecodeError as error:
        if error.encoding != "utf-8":
            raise NotText(f"it is not {error.encoding} ({error.reason}): {SAVE_AS_UTF8}") from None
        line = error.object.count(b"\n", 0, error.start) + 1
        raise NotText(f"line {line}: {not_utf8_message(error.object[error.start])}") from None
    if "\0" in text:
        raise NotText(f"it has NUL characters: {SAVE_AS_UTF8}")
    return text


def normalized_text(raw: bytes) -> str:
    r"""Decode a file's contents, converting all line endings to ``\n``.

    Raises:
        NotText: as for ``decode_text``.

    >>> normalized_text(b"a\r\nb\rc\n")
    'a\nb\nc\n'
    """
    return decode_text(raw).replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: str, bytes_max: int) -> str:
    """Read a file, and decode it like ``normalized_text``.

    Raises:
        NotText: as for ``decode_text``, or there are more than ``bytes_max`` bytes.
        OSError: it cannot be read.
    """
    with open(path, "rb") as file:
        raw = file.read(bytes_max + 1)
    if len(raw) > bytes_max:
        raise NotText(f"it has more than {bytes_max} bytes")
    return normalized_text(raw)


def read_toml(path: str) -> dict[str, Any]:
    """Return the contents of a TOML file. A ``~`` in its path is expanded.

    Raises:
        ValueError: the file is not text or not valid TOML. The one-line message says where and why.
        OSError: it cannot be read.
    """
    text = read_text(expand_home(path), TOML_BYTES_MAX)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(_explain(error)) from None
    except RecursionError:
        raise ValueError("nested too deeply") from None


def _explain(error: tomllib.TOMLDecodeError) -> str:
    """Return the parser's message with the line, and the probable cause."""
    if error.pos >= len(error.doc):  # the last line need not be the cause
        return str(error)
    line = error.doc.split("\n")[error.lineno - 1]
    lookalike = _LOOKALIKES.search(line)
    hint = ""
    if lookalike is not None:
        character = lookalike[0]
        hint = f"; it has a {unicodedata.name(character).lower()} (U+{ord(character):04X}), which TOML does not know"
    elif "Invalid value" in str(error) and line[error.colno - 1 :][:1] not in ("", '"', "'"):
        hint = "; text is written in quotes"
    return f"{error}: {line.strip()[:_SHOWN_MAX]}{hint}"


_LOOKALIKES: Final = re.compile("[\u00a0\u2007\u202f\u200b\u2018-\u201f]")
"""Spaces and quotes that word processors and web pages substitute for plain ones."""
_SHOWN_MAX: Final = 80


def open_lines(file: io.BufferedReader) -> io.TextIOWrapper:
    """Return a reader that decodes the lines of a file or pipe as they arrive, keeping their line endings.

    In UTF-8, an invalid byte does not raise an error, so that the lines before it can still be used. It is returned as
    a lone surrogate, which ``first_invalid_byte`` finds. In UTF-16, invalid data can also raise UnicodeDecodeError.
    """
    return io.TextIOWrapper(file, json.detect_encoding(file.peek()), "surrogateescape", newline="")


def first_invalid_byte(line: str) -> int | None:
    r"""Return the first byte of a line from ``open_lines`` that is not UTF-8.

    >>> first_invalid_byte("gr\udcfc\udcdfe"), first_invalid_byte("grüße")
    (252, None)
    """
    try:
        line.encode()
    except UnicodeEncodeError as error:
        return ord(line[error.start]) & 0xFF
    return None


def not_utf8_message(byte: int) -> str:
    """Return the error message for a byte that is not valid UTF-8."""
    return f"the byte 0x{byte:02x} is not UTF-8: {SAVE_AS_UTF8}"
