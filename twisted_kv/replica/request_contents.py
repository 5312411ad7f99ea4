"""Finds the user, calls and keys of an encoded client request, for the load sampler and the slow-request list.

Only a few steps of a large transaction are decoded. All functions raise Malformed for an invalid request.
"""

from collections.abc import Hashable, Sequence
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import KEY_BYTES_MAX, REDIS_PAGE_MARK
from twisted_kv.state_machine.bulk_writes import BULK_KEYS_MAX
from twisted_kv.state_machine.commands import OPENS, READS, SCANS, ReadAt, ReadRange, ReadSteps, Scan
from twisted_kv.state_machine.commit_commands import DECISION_READS, TURNS, WAIT_REQUESTS, TakeTurn
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.operations import WRITE_BULK
from twisted_kv.state_machine.transactions import READ_LEASE, READ_VERBS, STEPS_MAX, TRANSACTION_VERBS
from twisted_kv.state_machine.users import PREFIX_CHARACTERS_MAX
from twisted_kv.transport.protocol import KV_OPEN, KV_READ, KV_SCAN, KV_WAIT, KV_WRITE

KEYS_MAX: Final = 32
"""The number of keys that are taken from one call."""
KINDS: Final = {KV_WRITE: "write", KV_READ: "read", KV_SCAN: "scan", KV_OPEN: "open"}


class WriteCall(msgspec.Struct, array_like=True, gc=False):
    """An Operation whose value is still encoded."""

    verb: str
    key: str
    value: msgspec.Raw
    session: int
    sequence: int


class _WriteCalls(msgspec.Struct, array_like=True, tag="w"):
    operations: list[WriteCall]
    caller: str = ""


_EncodedParts = Annotated[list[msgspec.Raw], msgspec.Meta(max_length=STEPS_MAX)]


class _Branches(msgspec.Struct, array_like=True):
    when: _EncodedParts = []
    then: _EncodedParts = []
    otherwise: _EncodedParts = []


class _ConditionKey(msgspec.Struct, array_like=True):
    key: str


class _StepKey(msgspec.Struct, array_like=True):
    verb: str
    key: str
    text: msgspec.Raw = msgspec.Raw()
    data: msgspec.Raw = msgspec.Raw()
    ttl_ms: int = 0
    lease: int = 0
    end: msgspec.Raw = msgspec.Raw()
    tells_old: bool = False
    steps: _Branches | None = None


class _BulkKeys(msgspec.Struct, array_like=True):
    values: Annotated[dict[str, msgspec.Raw], msgspec.Meta(max_length=BULK_KEYS_MAX)]


_WRITE_CALLS: Final[Codec[_WriteCalls]] = Codec(_WriteCalls)
_BRANCHES: Final[Codec[_Branches]] = Codec(_Branches)
_BULK_KEYS: Final[Codec[_BulkKeys]] = Codec(_BulkKeys)


class RequestContents(NamedTuple):
    """A decoded request.

    Attributes:
        kind: a WaitKind, or "open".
        calls: the request's calls, one for each outcome in the response. Depending on ``kind``, each is a WriteCall, a
            key to read, a KV_SCAN query, a TransactionId, a TakeTurn, or the shard of a new session.
    """

    kind: str
    caller: str
    calls: Sequence[Any]


def contents_of(verb: str, body: bytes) -> RequestContents:
    """Decode a request for one of KINDS, or KV_WAIT."""
    if verb != KV_WAIT:
        return RequestContents(KINDS[verb], *_caller_and_calls(KINDS[verb], body))
    wait = WAIT_REQUESTS.decode(body)
    return RequestContents(wait.kind, wait.caller, _caller_and_calls(wait.kind, wait.body)[1])


def _caller_and_calls(kind: str, body: bytes) -> tuple[str, Sequence[Any]]:
    if kind == "write":
        write = _WRITE_CALLS.decode(body)
        return write.caller, write.operations
    if kind == "read":
        read = READS.decode(body)
        return read.caller, read.keys
    if kind == "scan":
        scan = SCANS.decode(body)
        return scan.caller, (scan,)
    if kind == "open":
        opened = OPENS.decode(body)
        return opened.caller, opened.shards
    return "", DECISION_READS.decode(body).ids if kind == "decisions" else (TURNS.decode(body),)


def keys_in(call: Any, offset: float = 0.0) -> tuple[dict[str, bool], int]:
    """Return a sample of up to KEYS_MAX of a call's keys, and the number of operations in the call.

    Each key is mapped to whether it is written. A transaction counts as one operation. A range is represented by its
    first key, and a page of a Redis collection by the collection's key. ``offset``, in [0, 1), determines which keys of
    a large call are sampled.
    """
    found: list[tuple[str, bool]] = []
    operations = 1
    if isinstance(call, str):
        found = [(call, False)]
    elif isinstance(call, WriteCall):
        if call.verb in TRANSACTION_VERBS:
            found = _transaction_keys(value_of(call), offset)
        elif call.verb == WRITE_BULK:
            names = [*_BULK_KEYS.decode(value_of(call)).values]
            found, operations = [(key, True) for key in _spread(names, offset)], len(names)
        else:
            found = [(call.key, True)]
    elif isinstance(call, ReadSteps):
        found = _transaction_keys(call.transaction, offset)
    elif isinstance(call, ReadRange | ReadAt):
        found = [(call.start, False)]
    elif isinstance(call, TakeTurn):
        found = [(key, False) for key in _spread(call.read or call.written, offset)]
    keys: dict[str, bool] = {}
    for key, is_written in found:
        if name := key[:KEY_BYTES_MAX].partition(REDIS_PAGE_MARK)[0]:
            keys[name] = is_written or keys.get(name, False)
    return keys, operations


def _transaction_keys(encoded: bytes, offset: float) -> list[tuple[str, bool]]:
    found, nested, left = [], [_BRANCHES.decode(encoded)], KEYS_MAX
    while nested and left:
        branches = nested.pop()
        parts = branches.then + branches.otherwise + branches.when
        for index in _spread(range(len(parts)), offset, left):
            left -= 1
            if index >= len(parts) - len(branches.when):
                found.append((_decode(parts[index], _ConditionKey).key, False))
            elif (step := _decode(parts[index], _StepKey)).steps is not None:
                nested.append(step.steps)
            elif step.verb != READ_LEASE:
                found.append((step.key, step.verb not in READ_VERBS))
    return found


def _spread[T](items: Sequence[T], offset: float, count: int = KEYS_MAX) -> Sequence[T]:
    """Return at most ``count`` evenly spaced items."""
    stride = -(-len(items) // count) or 1
    return items[int(offset * stride) :: stride]


def _decode[T](encoded: msgspec.Raw, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(encoded, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(str(error)) from None


def value_of(call: WriteCall) -> bytes:
    """Return the encoded transaction or bulk write of a call."""
    return _decode(call.value, bytes)


def count_bulk_keys(encoded: Any) -> int:
    """Return the number of keys in an encoded bulk write."""
    return len(_BULK_KEYS.decode(encoded).values)


def is_transaction(call: Any) -> bool:
    """Return whether a call is a transaction, or waits on behalf of one."""
    if isinstance(call, WriteCall):
        return call.verb in TRANSACTION_VERBS
    return isinstance(call, ReadSteps | TakeTurn | tuple)


def identity_of(call: Any, shards: int) -> Hashable:
    """Return a small value that is the same in all attempts of a call. Equal reads have the same identity."""
    if isinstance(call, WriteCall):
        return shard_of(call.key, shards), call.session, call.sequence
    if isinstance(call, TakeTurn):
        return "turn", call.number
    if isinstance(call, Scan | ReadRange | ReadSteps | ReadAt):
        return hash(msgspec.structs.replace(call, caller=""))
    return hash(call) if isinstance(call, str) else call


def shards_in(call: Any, shards: int) -> Sequence[int]:
    """Return the shards to which a call was sent."""
    match call:
        case str(key) | WriteCall(key=key) | ReadSteps(key=key) | ReadAt(start=key):
            return (shard_of(key, shards),)
        case int(shard) | Scan(shard=shard) | (shard, _, _):
            return (shard,)
    return call.shards if isinstance(call, ReadRange) else ()


def shortened(key: str) -> str:
    """Truncate a key for a report, keeping as many characters as the longest possible permission prefix.

    The same users may therefore read the truncated key as the original.
    """
    return key if len(key) <= PREFIX_CHARACTERS_MAX else key[:PREFIX_CHARACTERS_MAX] + "…"
