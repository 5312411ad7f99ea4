"""Leases: keys of a shard that are deleted together, unless the lease is renewed in time.

A lease has a number, which the client chooses. A client that needs keys in several shards has a lease with the same
number in each of them.
"""

from typing import Final, Literal, NamedTuple

import msgspec

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.errors import Reason
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Operation, Outcome
from twisted_kv.state_machine.keys.expiry import ExpiryTable
from twisted_kv.state_machine.operations import CHANGE_LEASE as CHANGE_LEASE
from twisted_kv.state_machine.operations import check_key, check_numbers

LEASE_SPACE: Final = "lease"
LEASE_MAX: Final = 2**63 - 1
TTL_MS_MAX: Final = 100 * 365 * 86_400_000
KEYS_PER_LEASE_MAX: Final = 10_000


class LeaseChange(msgspec.Struct, frozen=True, array_like=True):
    """Grant, renew or revoke a lease. Revoking a lease deletes its keys.

    This request is sent in the value field of an operation. The operation's key only selects the shard.

    A grant or renewal returns Done(time to live in ms), or Done(None) if the lease does not exist. A revocation returns
    Done(whether the lease existed).
    """

    action: Literal["grant", "renew", "revoke"]
    lease: int
    ttl_ms: int = 0


LEASE_CHANGES: Final[Codec[LeaseChange]] = Codec(LeaseChange, 1 << 10)


class End(NamedTuple):
    """A key's time to live or its lease. With neither, the key never expires."""

    ttl_ms: int = 0
    lease: int = 0


def check_lease_change(operation: Operation) -> ErrorOutcome | None:
    """Validate a LeaseChange operation. Return an error if it must not be logged, and otherwise None."""
    try:
        change = LEASE_CHANGES.decode(operation.value)
    except Malformed as error:
        return ErrorOutcome("BadRequest", f"not a change of a lease: {error}")
    refused = check_lease(change.lease, change.ttl_ms if change.action == "grant" else None)
    return refused or check_key(operation.key) or check_numbers(operation)


def check_lease(lease: int, ttl_ms: int | None) -> ErrorOutcome | None:
    """Return an error if a lease's number or a new lease's time to live is invalid, and otherwise None."""
    if not 0 < lease <= LEASE_MAX:
        return ErrorOutcome("BadRequest", "the number of a lease has at most 63 bits and is not 0")
    if ttl_ms is not None and not 0 < ttl_ms <= TTL_MS_MAX:
        return ErrorOutcome("BadRequest", "a time to live is above 0 and at most 100 years")
    return None


def change_lease(leases: ExpiryTable, change: LeaseChange, caller: str) -> Outcome:
    """Change a lease. After a revocation, the calling code must delete its keys."""
    name = str(change.lease)
    existing = leases.get(name)
    if existing is not None and existing.owner != caller:
        return ErrorOutcome("NotAuthorized", Reason.ANOTHER_OWNER.value)
    if change.action == "grant":
        if existing is not None:
            return ErrorOutcome("BadRequest", Reason.NUMBER_IN_USE.value)
        leases.set(name, change.ttl_ms, owner=caller)
        return Done(change.ttl_ms)
    if existing is None:
        return Done(None if change.action == "renew" else False)
    if change.action == "renew":
        leases.set(name, existing.ttl_ms, owner=existing.owner)
        return Done(existing.ttl_ms)
    leases.set(name, 0)
    return Done(True)
