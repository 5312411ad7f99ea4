"""Converts errors to and from the form in which Perspective Broker sends them.

A client that has only Twisted gets ``pb.RemoteError`` with remoteType ``b"twisted_kv.errors.<Name>"`` and the message
from ``KVError.described()``. Errors are always sent as Twisted's CopyableFailure. If they were sent as this package's
own classes, a client without those classes would never get an answer.

An unexpected exception is sent as "internal error" without its text, which could contain keys or values.
"""

import re
from typing import Final

from twisted_kv.errors import KVError, OutcomeUnknown, Unavailable, by_name
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.transport.jelly import Jelly, from_jelly, to_jelly
from twisted_kv.transport.rate_limited_log import escape, short_name

TEXT_MAX: Final = 2000

_MODULE: Final = "twisted_kv.errors."
_TAG: Final = b"twisted.spread.pb.CopyableFailure"
_DESCRIBED = re.compile(r"\w+: (?P<text>.*); (?P<outcome>definite|unknown); (?:retryable|final)", re.DOTALL)


def error_to_send(error: BaseException) -> KVError | None:
    """Return the error to send for an exception, or None if it is unexpected (see ``internal_error``)."""
    if isinstance(error, KVError):
        return error
    if isinstance(error, NotSent):
        return Unavailable(str(error))
    if isinstance(error, LostAnswer):
        return OutcomeUnknown(str(error))
    return None


def internal_error() -> KVError:
    """Return the error to send for a bug, after which the outcome is unknown."""
    return OutcomeUnknown("internal error")


def to_wire(error: KVError) -> Jelly:
    """Return the s-expression for an error."""
    text = escape(error.described())
    if len(text) > TEXT_MAX:
        text = f"{text[: TEXT_MAX - 60]} … {text[-50:]}"
    kinds = [kind.__name__ for kind in type(error).__mro__ if issubclass(kind, KVError)]
    state = {
        "type": (_MODULE + kinds[0]).encode(),
        "value": text,
        "traceback": "Traceback unavailable\n",
        "parents": [_MODULE + kind for kind in kinds] + ["builtins.Exception"],
        "tb": None,
        "frames": [],
        "stack": [],
    }
    return [_TAG, to_jelly(state)]


def from_wire(jelly: Jelly) -> KVError:
    """Return the error for an s-expression, or OutcomeUnknown if it is not one of this package's errors."""
    try:
        tag, content = jelly
        state = from_jelly(content)
        kind = state["type"].decode()
        value = str(state["value"])
    except KVError, LookupError, ValueError, TypeError, AttributeError:
        return OutcomeUnknown("the other side failed and did not say how")
    found = _DESCRIBED.fullmatch(value)
    if tag != _TAG or not kind.startswith(_MODULE) or found is None:
        return OutcomeUnknown(f"{short_name(kind)}: {escape(value[:TEXT_MAX])}")
    error = by_name(kind.removeprefix(_MODULE), found["text"])
    if error.definite and found["outcome"] == "unknown":
        return OutcomeUnknown(found["text"])
    return error
