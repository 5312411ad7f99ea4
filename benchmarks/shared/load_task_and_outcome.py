"""The task of a load process, and its outcome."""

import json
from dataclasses import asdict, dataclass, field
from typing import Any, Final, Literal, Self

DataCall = Literal["cas", "transaction", "scan10", "scan10000", "watch", "lock"]
Kind = Literal["ready", "fill", "put", "get"] | DataCall

TIMEOUT_SECONDS: Final = 60.0
"""Limit for the start of a system, and for the end of a load after its time."""

GAP_SECONDS: Final = 0.02
"""Longer times without an answer are recorded."""


@dataclass(frozen=True)
class Argument:
    """The task of a load process, passed as its command-line argument. Fields are plain values, or tuples of them."""

    def as_argument(self) -> str:
        """Return the task as a command-line argument."""
        return json.dumps(asdict(self))

    @classmethod
    def from_argument(cls, text: str) -> Self:
        """Return the task of a command-line argument."""
        fields = json.loads(text)
        return cls(**{name: tuple(value) if isinstance(value, list) else value for name, value in fields.items()})


@dataclass(frozen=True)
class Task(Argument):
    """The task of a load process in the comparison.

    Attributes:
        endpoints: of the servers, in the form that the system's client needs.
        kind: "ready": one put, repeated until acknowledged. "fill": every key once, as fast as possible. "put", "get".
            The others are in loads/data_calls.py.
        warmup_seconds: duration of the same load before the measurement.
        timeout_seconds: for "ready", and for operations in flight at the end.
        attempt_seconds: the load of etcd gives up a put after so long; 0: never.
    """

    endpoints: tuple[str, ...]
    kind: Kind
    clients: int = 1
    connections: int = 1
    seconds: float = 0.0
    warmup_seconds: float = 0.0
    timeout_seconds: float = TIMEOUT_SECONDS
    attempt_seconds: float = 0.0
    keys: int = 1
    value_bytes: int = 256
    seed: int = 0


@dataclass(frozen=True)
class Outcome:
    """The result of a load process.

    Attributes:
        seconds: duration of the measurement.
        cpu_seconds: CPU time of the load process during the measurement.
        latencies_us: of every answered operation, in microseconds.
        errors: number of failed operations.
        gaps: (start, end) of each time without an answer longer than GAP_SECONDS, in seconds since 1970.
    """

    seconds: float
    cpu_seconds: float
    latencies_us: list[int]
    errors: int = 0
    first_error: str = ""
    gaps: list[list[float]] = field(default_factory=list)

    def as_line(self) -> str:
        """Return the last line of a load process."""
        return json.dumps(asdict(self), separators=(",", ":"))

    @classmethod
    def from_line(cls, line: str) -> Outcome:
        """Return the outcome of such a line.

        Raises:
            ValueError: the line contains no outcome.
        """
        try:
            fields: Any = json.loads(line)
            return cls(**fields)
        except (json.JSONDecodeError, TypeError) as error:
            raise ValueError(f"not the outcome of a load: {line[:80]!r} ({error})") from None
