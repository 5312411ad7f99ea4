"""Target "codec": every Codec of the package.

``decode`` raises only Malformed, within limits of time and memory. Decoded values are encoded to an equal value, and
valid ones to the same bytes. Codecs for bodies from other processes also get bombs: small inputs that need much memory
or time. The others read only what this server or its group has written.
"""

import importlib
import pkgutil
from random import Random
from typing import Any

import msgspec

import twisted_kv
from tests.fuzz.fuzz_servers import Finding
from tests.fuzz.fuzz_targets import Target, Verdict
from tests.fuzz.fuzz_values import Values, bomb, mutate, one_of, replace_value, seal
from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.state_machine.configuration import Configuration

REMOTE_CODECS = frozenset(
    {"WRITES", "OPENS", "DROPS", "READS", "SCANS", "PULLS", "CLOSE_SESSIONS", "CLAIMS", "CONFIGURATION_QUERIES"}
    | {"OPEN_ADMIN_SESSIONS", "ADMIN_COMMANDS", "USER_QUERIES", "AUDIT_QUERIES", "ENROLL", "ADMINISTER", "WHO_REQUEST"}
    | {"WAITS", "EVENTS_REQUEST", "CUT_REQUEST", "DIGESTS_REQUEST", "IAM", "HELLO", "ROWS_REQUEST", "STEP", "MESSAGES"}
    | {"CONTROLLER_COMMANDS", "GROUP_REQUESTS"}
)
PACKAGES = ("twisted_kv.state_machine", "twisted_kv.transport", "twisted_kv.consensus", "twisted_kv.storage")


def codecs() -> dict[str, Codec[Any]]:
    """Return name → codec for all codecs in modules of PACKAGES."""
    found: dict[str, Codec[Any]] = {}
    for each in pkgutil.walk_packages(twisted_kv.__path__, "twisted_kv."):
        if each.name.startswith(PACKAGES):
            for name, value in vars(importlib.import_module(each.name)).items():
                if isinstance(value, Codec) and value not in found.values():
                    found[name if name not in found else f"{each.name}.{name}"] = value
    return found


class Codecs(Target):
    """Bodies for all decoders."""

    name = "codec"
    share = 0.25
    inputs_per_run = 20_000

    def __init__(self, seed: int, run_number: int = 0) -> None:
        self.codecs = codecs()
        self._names = sorted(self.codecs)
        self._types = {name: type_of(codec) for name, codec in self.codecs.items()}
        self._values: Values | None = None
        self._earlier: list[bytes] = []

    def draw(self, random: Random) -> list[Any]:
        """Return [codec name, body, whether the body must be decoded and encoded to the same bytes]."""
        if self._values is None:
            self._values, self._valid_values = Values(random), Values(random, valid=True)
        name = one_of(random, self._names)
        draw = random.random()
        if draw < 0.05:
            return [name, random.randbytes(int(random.random() * 60)), False]
        values = self._valid_values if draw > 0.75 else self._values
        body = self.codecs[name].encode(values.of(self._types[name]))
        if draw > 0.75:
            return [name, body, name != "WRITES" and len(body) <= self.codecs[name]._bytes_max]
        if draw < 0.2:
            body = mutate(random, body, self._earlier)
        elif draw < 0.4:
            body = seal(mutate(random, body[5:], self._earlier))
        elif draw < 0.6:
            body = seal(replace_value(random, body[5:]))
        elif draw < 0.602 and name in REMOTE_CODECS:
            body = seal(add_bomb(name, bomb(random)))
        if len(self._earlier) < 200:
            self._earlier.append(body[5:])
        return [one_of(random, self._names) if draw > 0.7 else name, body, False]

    def feed(self, given: list[Any]) -> Verdict:
        name, sealed, valid = given
        codec = self.codecs[name]
        framed = len(sealed) > 5 and seal(sealed[5:]) == sealed
        try:
            value = codec.decode(sealed)
        except Malformed as error:
            if valid:
                raise Finding(f"{name} refuses its own encoding: {error}") from None
            return Verdict(framed, _reason(str(error)))
        again = codec.encode(value)
        if not _same(codec.decode(again), value):
            raise Finding(f"{name}: {value!r} became {codec.decode(again)!r}")
        if valid and again != sealed:
            raise Finding(f"{name}: {value!r} is encoded differently")
        return Verdict(framed, "decoded")


def type_of(codec: Codec[Any]) -> Any:
    """Return the type that a codec decodes."""
    return codec._decode.__self__.type  # type: ignore[attr-defined]


def add_bomb(name: str, payload: bytes) -> bytes:
    """Return a command, or the beginning of one, with a bomb instead of a value."""
    if name == "WRITES":
        return b"\x92\xa1w\x91\x96\xa1p\xa1k" + payload + b"\x01\x01\x01"
    return b"\x95\xa1" + b"orsqACFE"[len(payload) % 8 :][:1] + payload + b"\x01\x01\x01"


def _same(one: Any, other: Any) -> bool:
    """Return whether two values are equal and of equal types; NaN equals itself."""
    if type(one) is not type(other):
        return False
    if isinstance(one, msgspec.Struct) and not isinstance(one, Configuration):
        return all(_same(getattr(one, name), getattr(other, name)) for name in one.__struct_fields__)
    if isinstance(one, tuple | list):
        return len(one) == len(other) and all(map(_same, one, other, strict=False))
    return bool(one == other) or one != one


def _reason(text: str) -> str:
    words = text.split(" - at")[0].split()
    return " ".join("…" if any(map(str.isdigit, word)) or word[:1] in "`'" else word for word in words)[:60]
