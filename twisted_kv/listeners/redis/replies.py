"""Reply types, and their encoding in RESP2 and RESP3 (https://redis.io/docs/latest/develop/reference/protocol-spec/).

A reply is None, an int, a float, bytes, a str (a status), a list, a dict, NO_ARRAY, a RedisError, or one of the other
classes here. An error that Redis also has uses Redis's wording, since clients compare them.
"""

from typing import Any, Final, Literal

from twisted_kv.common.constants import MIB
from twisted_kv.errors import GroupFull, KVError, NotAuthorized

Reply = Any

OK: Final = "OK"
NO_ARRAY: Final = sentinel("NO_ARRAY")
"""The null array reply. RESP2 distinguishes it from a null string, which is None here."""
REPLY_BYTES_MAX: Final = 128 * MIB

SYNTAX: Final = "ERR syntax error"
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
NO_SUCH_KEY: Final = "ERR no such key"


class RedisError(Exception):
    """The error of a command. Its text begins with a code, such as ERR."""

    @property
    def code(self) -> str:
        """The first word, which Redis clients use to distinguish errors."""
        return str(self).partition(" ")[0]


class Text:
    """A human-readable reply, which is a verbatim string in RESP3."""

    def __init__(self, data: bytes) -> None:
        self.data = data


class Encoded:
    """A reply that is already encoded, such as a script's."""

    def __init__(self, data: bytes) -> None:
        self.data = data


class Shaped:
    """A list whose form depends on the protocol.

    Attributes:
        shape: "set" and "push" have their own type markers in RESP3. "pairs" is a list of pairs in RESP3. "keyed" is a
            list of pairs in RESP2 and a map in RESP3. "several" sends each item as a separate reply.
    """

    def __init__(self, shape: Literal["set", "push", "pairs", "keyed", "several"], items: list[Reply]) -> None:
        self.shape = shape
        self.items = items


def wrong_arity(name: str) -> RedisError:
    """Return the error for a wrong number of arguments."""
    return RedisError(f"ERR wrong number of arguments for '{name}' command")


def shown(word: bytes) -> str:
    """Truncate and decode an argument for use in an error message."""
    return word[:128].partition(b"\0")[0].decode("latin-1")


def translated(error: Exception) -> Exception:
    """Convert a KVError to a RedisError if the call definitely had no effect. Return other errors unchanged.

    >>> translated(NotAuthorized("user bob may not read this key"))
    RedisError('NOPERM user bob may not read this key')
    """
    if not isinstance(error, KVError) or not error.definite:
        return error
    if isinstance(error, GroupFull):
        return RedisError(f"OOM command not allowed when used memory > 'maxmemory'. {error.text}")
    code = "NOPERM" if isinstance(error, NotAuthorized) else "TRYAGAIN" if error.retryable else "ERR"
    return RedisError(f"{code} {error.text}")


def encode(reply: Reply, protocol: int) -> bytes:
    r"""Return a reply in this version of the protocol, 2 or 3.

    >>> encode([b"a", 7, None], 2), encode({b"a": None}, 3)
    (b'*3\r\n$1\r\na\r\n:7\r\n$-1\r\n', b'%1\r\n$1\r\na\r\n_\r\n')
    """
    if reply is OK:
        return b"+OK\r\n"
    kind = type(reply)
    if kind is bytes:
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if kind is str:
        return b"+%b\r\n" % reply.encode()
    if kind is int:
        return b":%d\r\n" % reply
    if reply is None or reply is NO_ARRAY:
        return b"_\r\n" if protocol == 3 else b"$-1\r\n" if reply is None else b"*-1\r\n"
    if kind is RedisError:
        return b"-%b\r\n" % str(reply).encode("latin-1", "replace").replace(b"\r", b" ").replace(b"\n", b" ")
    if kind is Text:
        return b"=%d\r\ntxt:%b\r\n" % (len(reply.data) + 4, reply.data) if protocol == 3 else encode(reply.data, 2)
    if kind is dict:
        head = b"%%%d\r\n" % len(reply) if protocol == 3 else b"*%d\r\n" % (2 * len(reply))
        return head + b"".join([encode(part, protocol) for pair in reply.items() for part in pair])
    if kind is float:
        return b",%.17g\r\n" % reply if protocol == 3 else encode(b"%.17g" % reply, 2)
    if kind is Encoded:
        data: bytes = reply.data
        return data
    if kind is Shaped:
        return _encode_shaped(reply.shape, reply.items, protocol)
    assert kind is list, kind
    return _encode_list(b"*%d\r\n" % len(reply), reply, protocol)


def _encode_shaped(shape: str, items: list[Reply], protocol: int) -> bytes:
    if shape == "several":
        return _encode_list(b"", items, protocol)
    if shape == ("pairs" if protocol == 3 else "keyed"):
        return encode([items[first : first + 2] for first in range(0, len(items), 2)], protocol)
    if shape == "keyed":
        return _encode_list(b"%%%d\r\n" % (len(items) // 2), items, protocol)
    mark = b"*" if protocol == 2 else b"~" if shape == "set" else b">"
    return _encode_list(b"%b%d\r\n" % (mark, len(items)), items, protocol)


def _encode_list(head: bytes, items: list[Reply], protocol: int) -> bytes:
    parts, size = [head], 0
    for item in items:
        part = b"$%d\r\n%b\r\n" % (len(item), item) if type(item) is bytes else encode(item, protocol)
        parts.append(part)
        size += len(part)
        if size > REPLY_BYTES_MAX:  # the same large value can be in a list many times
            return encode(RedisError(f"ERR the reply has more than {REPLY_BYTES_MAX} bytes"), protocol)
    return b"".join(parts)
