"""The commands on HyperLogLogs (https://redis.io/docs/latest/commands/?group=hyperloglog).

A HyperLogLog is a string in Redis's format, so one that was copied from Redis keeps working. The estimator is from
Ertl, "New cardinality estimation algorithms for HyperLogLog sketches", 2017, algorithm 6.
"""

import base64
import math
import re
import struct
from collections.abc import Sequence
from typing import Final

from twisted_kv.listeners.redis.commands.containers import check_count
from twisted_kv.listeners.redis.execution.jobs import ALL_KEYS, Command, spend
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.replies import OK, RedisError, Reply

INDEX_BITS: Final = 14
REGISTERS: Final = 1 << INDEX_BITS
MERGED_AT_ONCE: Final = 16
"""The number of keys merged in one step. A step holds the GIL, so it blocks the reactor even from a thread."""

_HEADER_BYTES: Final = 16
_DENSE_HEADER: Final = b"HYLL" + bytes(11) + b"\x80"
"""The header of the dense encoding. Its last bit marks the cached estimate as invalid."""
_NOT_VALID: Final = "WRONGTYPE Key is not a valid HyperLogLog string value."
_RUN: Final = re.compile(rb"[\x40-\x7f].|.", re.DOTALL)
_MASK: Final = 2**64 - 1
_MULTIPLIER: Final = 0xC6A4A7935BD1E995
# Registers have six bits, as the digits of Base64 do. The lowest come first, so the bytes are reversed.
_DIGITS: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
_FROM_DIGITS: Final = bytes.maketrans(_DIGITS, bytes(range(64)))
_TO_DIGITS: Final = bytes.maketrans(bytes(range(64)), _DIGITS)


def pfadd(view: View, key: str, *elements: bytes) -> Reply:
    """PFADD key element…"""
    check_count(len(elements))
    spend(sum(map(len, elements)) // 64)
    old = _registers(view, key)
    registers = bytearray(old)
    for bits in map(_murmur_hash, elements):
        rest = bits >> INDEX_BITS | 1 << 64 - INDEX_BITS
        registers[bits % REGISTERS] = max(registers[bits % REGISTERS], (rest & -rest).bit_length())
    if registers == old and view.get(key) is not None:
        return 0
    _store(view, key, bytes(registers))
    return 1


def pfcount(view: View, *keys: str) -> Reply:
    """PFCOUNT key…"""
    registers, last = _merged(view, keys), 64 - INDEX_BITS
    total = REGISTERS * _tau(1 - registers.count(last + 1) / REGISTERS)
    for value in range(last, 0, -1):
        total = (total + registers.count(value)) / 2
    total += REGISTERS * _sigma(registers.count(0) / REGISTERS)
    return min(round(REGISTERS**2 / (2 * math.log(2)) / total), 2**63 - 1) if total else 2**63 - 1


def pfmerge(view: View, *keys: str) -> Reply:
    """PFMERGE destination key…"""
    _store(view, keys[0], _merged(view, keys))
    return OK


def _merged(view: View, keys: Sequence[str]) -> bytes:
    spend(100 * len(keys))
    view.require(keys)
    merged, *others = [_registers(view, key) for key in dict.fromkeys(keys)]
    for first in range(0, len(others), MERGED_AT_ONCE):
        merged = bytes(map(max, merged, *others[first : first + MERGED_AT_ONCE], strict=False))
    return merged


def _registers(view: View, key: str) -> bytes:
    """Return the registers of the HyperLogLog at a key, one byte each."""
    item = view.string(key)
    if item is None:
        return bytes(REGISTERS)
    encoding, body = item.value[:5], item.value[_HEADER_BYTES:]
    if encoding == b"HYLL\0":
        registers = base64.b64encode(body[::-1]).translate(_FROM_DIGITS)[::-1] if len(body) % 3 == 0 else b""
    elif encoding == b"HYLL\1" and len(body) <= REGISTERS:  # runs of equal registers
        runs = [*map(_parse_run, _RUN.findall(body))]
        is_whole = sum([length for _, length in runs]) == REGISTERS
        registers = b"".join([bytes([value]) * length for value, length in runs]) if is_whole else b""
    else:
        raise RedisError(_NOT_VALID)
    if len(registers) != REGISTERS:
        raise RedisError(_NOT_VALID)
    return registers


def _parse_run(run: bytes) -> tuple[int, int]:
    """Decode a run of the sparse encoding into its register value and its length."""
    return ((run[0] >> 2 & 31) + 1, (run[0] & 3) + 1) if run[0] & 0x80 else (0, int.from_bytes(run) % REGISTERS + 1)


def _store(view: View, key: str, registers: bytes) -> None:
    old = view.get(key)
    body = base64.b64decode(registers[::-1].translate(_TO_DIGITS))[::-1]
    view.put(key, _DENSE_HEADER + body, 0 if old is None else old.deadline)


def _murmur_hash(data: bytes) -> int:
    """MurmurHash64A by Austin Appleby, with the seed of this format."""
    whole = len(data) - len(data) % 8
    state = 0xADC83B19 ^ len(data) * _MULTIPLIER & _MASK
    for (word,) in struct.iter_unpack("<Q", data[:whole]):
        word = word * _MULTIPLIER & _MASK
        state = (state ^ (word ^ word >> 47) * _MULTIPLIER) * _MULTIPLIER & _MASK
    if data[whole:]:
        state = (state ^ int.from_bytes(data[whole:], "little")) * _MULTIPLIER & _MASK
    state = (state ^ state >> 47) * _MULTIPLIER & _MASK
    return state ^ state >> 47


def _sigma(share: float) -> float:
    return math.inf if share == 1 else share + sum([share**2.0**power * 2.0 ** (power - 1) for power in range(1, 64)])


def _tau(share: float) -> float:
    return (
        (1 - share - sum([(1 - share**2.0**-power) ** 2 * 2.0**-power for power in range(1, 64)])) / 3 if share else 0.0
    )


COMMANDS: Final[dict[bytes, Command]] = {
    b"pfadd": Command(pfadd, -2),
    b"pfcount": Command(pfcount, -2, ALL_KEYS),
    b"pfmerge": Command(pfmerge, -2, ALL_KEYS),
}
