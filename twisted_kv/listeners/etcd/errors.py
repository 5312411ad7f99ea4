"""Errors with etcd's codes and messages, since its clients compare both."""

from collections.abc import Mapping
from typing import Final

from twisted_kv.errors import (
    BadRequest,
    Closed,
    GroupFull,
    KeyTooLong,
    KVError,
    LeaseLost,
    NotAuthorized,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    ValueTooLarge,
)

OK, CANCELLED, UNKNOWN, INVALID, DEADLINE, NOT_FOUND, DENIED, EXHAUSTED = 0, 1, 2, 3, 4, 5, 7, 8
REFUSED, OUT_OF_RANGE, UNIMPLEMENTED, INTERNAL, UNAVAILABLE, DATA_LOSS, UNAUTHENTICATED = 9, 11, 12, 13, 14, 15, 16
"""The gRPC status codes."""

_STATUSES: Final[Mapping[int, int]] = {
    UNKNOWN: 500,
    INVALID: 400,
    DEADLINE: 504,
    NOT_FOUND: 404,
    DENIED: 403,
    EXHAUSTED: 429,
    REFUSED: 400,
    OUT_OF_RANGE: 400,
    UNIMPLEMENTED: 501,
    INTERNAL: 500,
    UNAVAILABLE: 503,
    DATA_LOSS: 500,
    UNAUTHENTICATED: 401,
}
"""The HTTP status for each gRPC code."""

EMPTY_KEY: Final = (INVALID, "etcdserver: key is not provided")
NO_OPERATION: Final = (INVALID, "etcdserver: key not found")
DUPLICATE_KEY: Final = (INVALID, "etcdserver: duplicate key given in txn request")
TOO_MANY_OPERATIONS: Final = (INVALID, "etcdserver: too many operations in txn request")
VALUE_PROVIDED: Final = (INVALID, "etcdserver: value is provided")
LEASE_PROVIDED: Final = (INVALID, "etcdserver: lease is provided")
TOO_LARGE: Final = (INVALID, "etcdserver: request is too large")
ANSWER_LACKS_MEMORY: Final = (EXHAUSTED, "etcdserver: too little memory is free for this answer: read it with a limit")
ANSWER_TOO_LARGE: Final = (EXHAUSTED, "etcdserver: the answer would have more than 2,000 MiB: read it with a limit")
DEADLINE_EXCEEDED: Final = (DEADLINE, "context deadline exceeded")
COMPACTED: Final = (OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION: Final = (OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
NO_LEASE: Final = (NOT_FOUND, "etcdserver: requested lease not found")
LEASE_EXISTS: Final = (REFUSED, "etcdserver: lease already exists")
TTL_TOO_LARGE: Final = (OUT_OF_RANGE, "etcdserver: too large lease TTL")
CORRUPT: Final = (DATA_LOSS, "etcdserver: corrupt cluster")
NO_LEADER: Final = (UNAVAILABLE, "etcdserver: no leader")
TIMED_OUT: Final = (UNAVAILABLE, "etcdserver: request timed out")
STOPPED: Final = (UNAVAILABLE, "etcdserver: server stopped")
NO_AUTHENTICATION: Final = (REFUSED, "etcdserver: authentication is not enabled")
NO_USER: Final = (INVALID, "etcdserver: user name is empty")
LOGIN_FAILED: Final = (INVALID, "etcdserver: authentication failed, invalid user ID or password")
INVALID_TOKEN: Final = (UNAUTHENTICATED, "etcdserver: invalid auth token")
PERMISSION_DENIED: Final = (DENIED, "etcdserver: permission denied")
SESSION_EXPIRED: Final = (UNKNOWN, "mutex: session is expired")
NO_ELECTED: Final = (UNKNOWN, "election: no leader")
NOT_ELECTED: Final = (UNKNOWN, "election: not leader")
NO_LEADER_FIELD: Final = (UNKNOWN, '"leader" field must be provided')
TOO_MANY_REQUESTS: Final = (EXHAUSTED, "etcdserver: too many requests")
NO_SPACE: Final = (EXHAUSTED, "etcdserver: mvcc: database space exceeded")
BUG: Final = (UNKNOWN, "internal error; the log of the server has the details")


class EtcdError(Exception):
    """The error of a request.

    Attributes:
        code: the gRPC status code.
        text: the message, in etcd's wording if etcd has the same error.
    """

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text

    @property
    def status(self) -> int:
        """The HTTP status."""
        return _STATUSES[self.code]


def unsupported(what: str) -> EtcdError:
    """Return the error for an unsupported etcd call."""
    return EtcdError(UNIMPLEMENTED, f"etcdserver: {what} is not supported by twisted-kv")


def translated(error: KVError) -> EtcdError:
    """Return the etcd error that corresponds to a Clerk's error.

    etcd clients retry a request after code 14, but read first after code 4.

    >>> translated(Unavailable("no leader")).text, translated(OutcomeUnknown("lost")).code
    ('etcdserver: request timed out', 4)
    """
    if isinstance(error, OutcomeUnknown):
        return EtcdError(*DEADLINE_EXCEEDED)
    if isinstance(error, Closed):
        return EtcdError(*STOPPED)
    if isinstance(error, GroupFull):
        return EtcdError(*NO_SPACE)
    if isinstance(error, Unavailable | Overloaded):
        return EtcdError(*TIMED_OUT)
    if isinstance(error, NotAuthorized):
        return EtcdError(*PERMISSION_DENIED)
    if isinstance(error, LeaseLost):
        return EtcdError(*NO_LEASE)
    if isinstance(error, KeyTooLong):
        counted = "the name of the space counts too, and each byte above 127 counts twice"
        return EtcdError(INVALID, f"etcdserver: key is too long: {error.text}; {counted}")
    if isinstance(error, ValueTooLarge):
        return EtcdError(*TOO_LARGE)
    return EtcdError(INVALID if isinstance(error, BadRequest) else UNKNOWN, f"etcdserver: {error.text}")
