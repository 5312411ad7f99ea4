"""Calls the map and reduce functions of a job on a worker, checks their results, and describes their errors.

Source: Dean and Ghemawat, "MapReduce: Simplified Data Processing on Large Clusters", §2.1 and §3.1.
"""

import json
import reprlib
import traceback
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from inspect import isfunction
from typing import Any, Final

from distributed.protocol.serialize import deserialize_bytes, serialize_bytes
from msgspec import msgpack

from twisted_kv.errors import KVError
from twisted_kv.state_machine.operations import PUT, check_key, validate_write
from twisted_kv.state_machine.rows import Value

Map = Callable[[str, Any], Iterable[tuple[str, Any]]]
Reduce = Callable[[str, list[Any]], Any]
Bucket = tuple[int, bytes]
"""A bucket of intermediate keys: its number, and the serialized values that one map task yielded for its keys."""

BUCKETS_PER_TASK: Final = 8
"""Dask assigns buckets to reduce tasks by a hash; with several for each, the tasks are of similar size."""
_JSON: Final = json.JSONEncoder(ensure_ascii=False, allow_nan=False)


class JobFailed(KVError):
    """A job's function failed, or Dask could not run it. The keys under ``into`` are unchanged."""


class Functions:
    """The functions of a job.

    Args:
        into: prefix of the keys of the results.
        value_bytes_max: the size limit of a result.

    Raises:
        JobFailed: a function cannot be sent to workers.
    """

    def __init__(self, map: Map, reduce: Reduce, into: str, value_bytes_max: int) -> None:
        # Serialized here, so that the scheduler does not import the modules of the user.
        self._map = _serialize(map, "the map function")
        self._reduce = _serialize(reduce, "the reduce function")
        self._into = into
        self._value_bytes_max = value_bytes_max

    def map(self, items: Iterable[tuple[str, Value]], tasks: int) -> list[Bucket]:
        """Call the map function with each item. ``tasks`` is the number of reduce tasks."""
        function = _deserialize(self._map, "the map function")
        # Intermediate key → source key, value, source key, value … A tuple for each pair would keep the garbage
        # collector busy.
        groups: dict[str, list[Any]] = {}
        for source, value in items:
            pairs = None
            try:
                pairs = function(source, value)
                if pairs is None:
                    raise _Invalid("it returned None: yield pairs (key, value), or return a list of them")
                for pair in pairs:
                    if not isinstance(pair, (tuple, list)) or len(pair) != 2:  # a union would be built for each pair
                        raise _Invalid(f"it yielded {reprlib.repr(pair)}, which is not a pair (key, value)")
                    key, yielded = pair
                    group = groups.get(key) if isinstance(key, str) else None
                    if group is None:
                        self._check_key(key)
                        group = groups[key] = []
                    group += (source, yielded)
            except (Exception, SystemExit) as error:
                raise _failed("map", source, error, function, pairs) from None
        buckets: defaultdict[int, dict[str, list[Any]]] = defaultdict(dict)
        for key, group in groups.items():
            buckets[zlib.crc32(key.encode()) % (BUCKETS_PER_TASK * tasks)][key] = group
        return [(number, _serialize(bucket, "a value of the map function")) for number, bucket in buckets.items()]

    def reduce(self, buckets: Iterable[tuple[int, Iterable[Bucket]]]) -> list[bytes]:
        """Call the reduce function for each intermediate key in these buckets, and return the encoded results.

        ``decode_results`` decodes them. Dask would take longer to send a plain list of keys and values than to compute
        it.
        """
        function = _deserialize(self._reduce, "the reduce function")
        return [msgpack.encode([*self._reduce_bucket(function, parts)]) for _, parts in buckets]

    def _reduce_bucket(self, function: Reduce, parts: Iterable[Bucket]) -> Iterator[tuple[str, Value]]:
        for key, values in _merge(parts):
            try:
                result = function(key, values)
                if result is not None:
                    yield self._into + key, self._to_value(result)
            except (Exception, SystemExit) as error:
                raise _failed("reduce", key, error, function) from None

    def _check_key(self, key: Any) -> None:
        refused = check_key(self._into + key if isinstance(key, str) else key)
        if refused is not None:
            raise _Invalid(f"it yielded the key {reprlib.repr(key)}: {refused.text}")

    def _to_value(self, result: Any) -> Value:
        try:
            value = result if isinstance(result, str | bytes) else _JSON.encode(result)
        except (TypeError, ValueError) as error:
            raise _Invalid(f"it returned {reprlib.repr(result)}, which is not text, bytes or JSON: {error}") from None
        refused = validate_write(PUT, self._into, value, self._value_bytes_max)
        if refused is not None:
            raise _Invalid(f"its result cannot be stored: {refused.text}")
        # Subclasses, such as enumerations, cannot be encoded.
        return str.__str__(value) if isinstance(value, str) else bytes(memoryview(value))


def decode_results(encoded: Iterable[bytes]) -> Iterator[tuple[str, Value]]:
    """Yield the keys and values to store, from the result of a reduce task."""
    for bucket in encoded:
        yield from msgpack.decode(bucket)


class _Invalid(Exception):
    """A map or reduce function has returned or yielded an invalid value."""


def _merge(parts: Iterable[Bucket]) -> Iterator[tuple[str, list[Any]]]:
    """Yield the intermediate keys of a bucket, each with its values in the order of a sequential run."""
    groups: defaultdict[str, list[Any]] = defaultdict(list)
    for _, serialized in parts:
        for key, group in _deserialize(serialized, "a value of the map function").items():
            groups[key] += group
    for key, group in groups.items():
        sources, values = group[::2], group[1::2]
        yield key, [values[index] for index in sorted(range(len(sources)), key=sources.__getitem__)]


def _serialize(content: Any, what: str) -> bytes:
    try:
        return bytes(serialize_bytes(content, serializers=["pickle"], on_error="raise"))
    except Exception as error:
        raise JobFailed(f"{what} cannot be sent to a worker: {describe(error.__cause__ or error)}") from None


def _deserialize(serialized: bytes, what: str) -> Any:
    try:
        return deserialize_bytes(serialized)
    except Exception as error:
        raise JobFailed(f"a worker cannot load {what}: {describe(error)}") from None


def _failed(step: str, key: str, error: BaseException, function: Any, pairs: Any = None) -> JobFailed:
    """Return the JobFailed for an error in a map or reduce function, naming the last line that ran in its file.

    Args:
        pairs: the result of a map function. If it is a generator, it may be suspended at the line that yielded an
            invalid pair.
    """
    if not isinstance(error, _Invalid):
        lines = [(frame.f_globals, line) for frame, line in traceback.walk_tb(error.__traceback__)][1:]
    elif frame := getattr(pairs, "gi_frame", None):
        lines = [(frame.f_globals, frame.f_lineno)]
    else:
        lines = [(function.__globals__, function.__code__.co_firstlineno)] if isfunction(function) else []
    # Code that was sent to a worker has lost the name of its file, but its module has not.
    files = [(module.get("__file__", "the function's source"), line) for module, line in lines]
    places = [f"{file}, line {line}: " for file, line in files if file == files[0][0]] or [""]
    cause = str(error) if isinstance(error, _Invalid) else describe(error)
    return JobFailed(f"{places[-1]}{step} failed for the key {key!r}: {cause}")


def describe(error: BaseException) -> str:
    """Return the class and the text of an error, in one line.

    >>> describe(ValueError("two\\nlines")), describe(MemoryError())
    ('ValueError: two lines', 'MemoryError')
    """
    return " ".join(f"{type(error).__name__}: {error}".split()).removesuffix(":")
