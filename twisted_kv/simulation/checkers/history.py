"""A record of client calls and their results, as input for the checkers.

Invocations and returns are numbered as they happen; in a single thread this is the real-time order. Calls that
definitely failed are removed. Calls of unknown outcome have no return, because they may still take effect at any later
time.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from copy import copy
from typing import Final, Literal

import msgspec

Verb = Literal["put", "append", "delete", "get", "put_hash"]

NEVER: Final = float("inf")
SHOWN_CHARS_MAX: Final = 40


class RecordedCall(msgspec.Struct):
    """One call of a client on one key.

    Attributes:
        client: name of the client.
        verb, key, argument: the operation; get and delete have no argument.
        invoked, returned: the sequence numbers of the call's start and end events. ``returned`` is NEVER if the outcome
            is unknown.
        at: the virtual time of the invocation, in seconds.
        result: for a get, the value, or None if the key is missing. For a delete, whether the key existed. For a
            put_hash, the previous value, or "".
    """

    client: str
    verb: Verb
    key: str
    argument: str | None
    invoked: int
    at: float
    returned: float = NEVER
    result: str | bool | None = None

    @property
    def known(self) -> bool:
        """Whether the outcome is known."""
        return self.returned != NEVER

    def __str__(self) -> str:
        operation = self.verb if self.argument is None else f"{self.verb}({self.argument!r})"
        outcome = f"[{self.invoked}, {self.returned:.0f}] -> {self.result!r}" if self.known else f"[{self.invoked}, …"
        return f"{self.at:10.4f} s {self.client}: {operation} {outcome}"

    @property
    def summary(self) -> str:
        """A short text with the number of the call and the operation.

        >>> RecordedCall("client-1", "put", "k", "value", 7, 0.5).summary
        "[7 put(k, 'value')"
        """
        argument = "" if self.argument is None else f", {_short(self.argument)!r}"
        return f"[{self.invoked} {self.verb}({self.key}{argument})"


class CallHistory:
    """Records all client calls in a simulation run.

    ``begin`` records the start of a call, and ``succeeded``, ``failed`` or ``unknown`` records its outcome.

    Args:
        on_event: called with the client's name and a description whenever a call starts or ends.

    Attributes:
        writes_count: the number of writes that succeeded.
        before_losses: a copy of each affected key's history, taken whenever ``lose`` records possible data loss. The
            copies are stored under "KEY until N", where N is the number of the last event before the loss.
    """

    def __init__(self, on_event: Callable[[str, str], object] = lambda who, what: None) -> None:
        self._on_event = on_event
        self._events = 0
        self._open: dict[int, RecordedCall] = {}
        self._calls: dict[int, RecordedCall] = {}
        self._outdated: set[int] = set()
        self.failed_count = 0
        self.unknown_count = 0
        self.writes_count = 0
        self.before_losses: dict[str, list[RecordedCall]] = {}

    def begin(self, client: str, verb: Verb, key: str, argument: str | None, at: float) -> RecordedCall:
        """Record the invocation of a call."""
        call = RecordedCall(client, verb, key, argument, self._event(), at)
        self._open[call.invoked] = self._calls[call.invoked] = call
        self._on_event(client, call.summary)
        return call

    def succeeded(self, call: RecordedCall, result: str | bool | None) -> None:
        """Record the result of a call."""
        if call.invoked in self._outdated:
            if call.verb == "get":
                self.failed(call)
            else:
                self.unknown(call)
            return
        del self._open[call.invoked]
        call.returned, call.result = self._event(), result
        self.writes_count += call.verb != "get"
        shown = _short(result) if isinstance(result, str) else result
        self._on_event(call.client, f"{call.summary} {call.returned:.0f}] -> {shown!r}")

    def failed(self, call: RecordedCall) -> None:
        """Remove a call that definitely had no effect, or a read without a result."""
        del self._open[call.invoked]
        del self._calls[call.invoked]
        self.failed_count += 1
        self._on_event(call.client, f"{call.summary} failed]")

    def unknown(self, call: RecordedCall) -> None:
        """Record that the client does not know the outcome: the call may have taken effect, or may do so later."""
        del self._open[call.invoked]
        self._event()
        self.unknown_count += 1
        self._on_event(call.client, f"{call.summary} unknown]")

    def lose(self, is_affected: Callable[[str], bool], is_lost: Callable[[RecordedCall], bool]) -> None:
        """Record that some acknowledged writes may have been lost at this moment.

        The calls so far are checked as a separate history. In the history that continues from here, each lost write may
        or may not have taken effect, and earlier reads are left out. A pending call may still return a result from
        before the loss.

        Args:
            is_affected: returns whether writes to a key may be lost.
            is_lost: returns whether a particular write to such a key may be lost.
        """
        for key, calls in self.by_key().items():
            if is_affected(key):
                self.before_losses[f"{key} until {self._events}"] = [copy(call) for call in calls]
                self._outdated.update(call.invoked for call in calls if call.invoked in self._open)
                for call in calls:
                    if call.known and call.verb == "get":
                        del self._calls[call.invoked]
                    elif call.known and is_lost(call):
                        call.returned, call.result = NEVER, None

    @property
    def open(self) -> list[RecordedCall]:
        """Calls that have not returned yet."""
        return list(self._open.values())

    def by_key(self) -> Mapping[str, list[RecordedCall]]:
        """Return the calls on each key, in the order of invocation."""
        keys: defaultdict[str, list[RecordedCall]] = defaultdict(list)
        for call in self._calls.values():
            keys[call.key].append(call)
        return keys

    def __len__(self) -> int:
        return len(self._calls)

    def _event(self) -> int:
        self._events += 1
        return self._events


def _short(text: str) -> str:
    return text if len(text) <= SHOWN_CHARS_MAX else text[:SHOWN_CHARS_MAX] + "…"
