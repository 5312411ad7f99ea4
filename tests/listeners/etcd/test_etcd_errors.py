"""Patroni and tooz decide by these codes, texts and statuses whether they try again."""

import pytest

from twisted_kv.errors import (
    BadRequest,
    KVError,
    LeaseLost,
    NotAuthorized,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    ValueTooLarge,
)
from twisted_kv.listeners.etcd.errors import translated


@pytest.mark.parametrize(
    ("error", "status", "code", "text"),
    [
        (OutcomeUnknown("?"), 504, 4, "context deadline exceeded"),
        (Unavailable("?"), 503, 14, "etcdserver: request timed out"),
        (Overloaded("?"), 503, 14, "etcdserver: request timed out"),
        (NotAuthorized("?"), 403, 7, "etcdserver: permission denied"),
        (LeaseLost("?"), 404, 5, "etcdserver: requested lease not found"),
        (ValueTooLarge("?"), 400, 3, "etcdserver: request is too large"),
        (BadRequest("why"), 400, 3, "etcdserver: why"),
        (KVError("why"), 500, 2, "etcdserver: why"),
    ],
)
def test_errors_of_a_clerk(error: KVError, status: int, code: int, text: str) -> None:
    found = translated(error)
    assert (found.status, found.code, found.text) == (status, code, text)
