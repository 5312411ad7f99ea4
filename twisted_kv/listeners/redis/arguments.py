"""Parses numbers in arguments and values as Redis does."""

import math
import re
from fractions import Fraction
from typing import Final

from twisted_kv.listeners.redis.replies import RedisError

INTEGER_MAX: Final = 2**63 - 1
INTEGER_MIN: Final = -(2**63)
NOT_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_FLOAT: Final = "ERR value is not a valid float"
NOT_POSITIVE: Final = "ERR value is out of range, must be positive"

_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_DECIMAL: Final = re.compile(rb"[-+]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?0*[0-9]{1,3})?")
_INFINITY: Final = re.compile(rb"[-+]?inf(?:inity)?", re.IGNORECASE)
_DECIMAL_BYTES_MAX: Final = 1024
_FLOAT_MAX: Final = 10**1000
"""The limit on a sum of floats. It is far below the maximum of a long double, so that a sum can be parsed again."""
_MANTISSA_BITS: Final = 64
_PLACES: Final = 17


def to_integer(word: bytes | bytearray) -> int | None:
    """Parse a 64-bit integer in its shortest decimal form. Return None for any other word.

    >>> [to_integer(word) for word in (b"-7", b"07", b"+7", b"9" * 19)]
    [-7, None, None, None]
    """
    if _INTEGER.fullmatch(word) is None:
        return None
    number = int(word)
    return number if INTEGER_MIN <= number <= INTEGER_MAX else None


def integer(word: bytes, error: str = NOT_INTEGER) -> int:
    """Parse an integer like ``to_integer``, but raise a RedisError if it is invalid."""
    number = to_integer(word)
    if number is None:
        raise RedisError(error)
    return number


def at_least(lowest: int, word: bytes, error: str) -> int:
    """Parse an integer. Raises a RedisError if it is invalid or less than ``lowest``."""
    number = integer(word, error)
    if number < lowest:
        raise RedisError(error)
    return number


def add_integers(one: int, other: int) -> int:
    """Return a sum, or raise a RedisError if it has more than 64 bits."""
    if not INTEGER_MIN <= one + other <= INTEGER_MAX:
        raise RedisError("ERR increment or decrement would overflow")
    return one + other


def double(word: bytes, error: str = NOT_FLOAT) -> float:
    """Parse a decimal number or an infinity as a float, or raise a RedisError.

    >>> double(b"1e3"), double(b"-inf")
    (1000.0, -inf)
    """
    if _INFINITY.fullmatch(word) or (_DECIMAL.fullmatch(word) and math.isfinite(float(word))):
        return float(word)
    raise RedisError(error)


def positions(first: int, last: int, size: int) -> tuple[int, int]:
    """Convert an inclusive range of indexes to a start and a stop. Negative indexes count from the end.

    >>> positions(1, -1, 5), positions(-9, 9, 5), positions(3, 1, 5)
    ((1, 5), (0, 5), (0, 0))
    """
    start, stop = max(0, first + size if first < 0 else first), min(size, (last + size if last < 0 else last) + 1)
    return (start, stop) if start < stop else (0, 0)


def timeout_of(word: bytes) -> float:
    """Parse a blocking command's timeout in seconds, where 0 means no timeout."""
    seconds = double(word, "ERR timeout is not a float or out of range")
    if seconds < 0:
        raise RedisError("ERR timeout is negative")
    if seconds * 1000 > INTEGER_MAX:
        raise RedisError("ERR timeout is out of range")
    return seconds


def check_float(word: bytes, error: str = NOT_FLOAT) -> bool:
    """Check that ``add_floats`` can parse a word, or raise a RedisError. Return whether the number is finite."""
    if _INFINITY.fullmatch(word):
        return False
    if len(word) > _DECIMAL_BYTES_MAX or _DECIMAL.fullmatch(word) is None:
        raise RedisError(error)
    return True


def add_floats(one: bytes, other: bytes) -> bytes:
    """Add two decimal numbers with the same precision as Redis, which uses the x86 long double.

    >>> add_floats(b"0.1", b"0.2"), add_floats(b"5.0e3", b"200")
    (b'0.3', b'5200')
    """
    first, second = _to_float(one), _to_float(other)
    if first is None or second is None or abs(first + second) >= _FLOAT_MAX:
        raise RedisError("ERR increment would produce NaN or Infinity")
    scaled = round(_rounded(first + second) * 10**_PLACES)
    whole, places = divmod(abs(scaled), 10**_PLACES)
    return (b"%b%d.%0*d" % (b"-" if scaled < 0 else b"", whole, _PLACES, places)).rstrip(b"0").rstrip(b".")


def _to_float(word: bytes) -> Fraction | None:
    """Parse a number, or return None if it is infinite."""
    return _rounded(Fraction(word.decode())) if check_float(word) else None


def _rounded(number: Fraction) -> Fraction:
    exponent = number.numerator.bit_length() - number.denominator.bit_length()
    exponent += abs(number) >= Fraction(2) ** exponent
    unit = Fraction(2) ** (exponent - _MANTISSA_BITS)
    return round(number / unit) * unit
