"""Quotes text for messages that are replicated, with the same result on every version of Python.

``repr`` escapes characters that are missing from the interpreter's Unicode database, so members that run different
versions of Python would store different texts.
"""

import re
from typing import Final
from unicodedata import ucd_3_2_0

_ESCAPES: Final = re.compile(r"\\(?:\\|x[0-9a-f]{2}|u[0-9a-f]{4}|U[0-9a-f]{8})")


def quote(text: str) -> str:
    """Return the text as a Python literal, which escapes what is not printable or newer than Unicode 3.2.

    >>> print(quote("größe/"), quote("\\\\x41\\a"), quote("\\U0001f600"))
    'größe/' '\\\\x41\\x07' '\\U0001f600'
    """
    return _ESCAPES.sub(_unescape, ascii(text))


def _unescape(escape: re.Match[str]) -> str:
    digits = escape[0][2:]
    character = chr(int(digits, 16)) if digits else "\\"
    is_printable = ucd_3_2_0.category(character)[0] not in "CZ"
    return character if digits and is_printable else escape[0]
