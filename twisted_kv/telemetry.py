"""Optional OpenTelemetry spans and metrics for the calls of all Clerks (docs/operate/monitor.md).

``instrument`` replaces the public methods with wrappers, and ``uninstrument`` restores them. Until then, no call
executes any code for telemetry.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError, Future
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import partial, wraps
from inspect import iscoroutinefunction
from time import perf_counter
from typing import Any, Final, NamedTuple

from twisted.internet import defer
from twisted.python.failure import Failure
lazy from opentelemetry import context
lazy from opentelemetry.metrics import MeterProvider
lazy from opentelemetry.trace import Span, TracerProvider

import twisted_kv
import twisted_kv.asyncio
import twisted_kv.blocking
from twisted_kv._version import __version__
from twisted_kv.adapters import asyncio_client, blocking_client
from twisted_kv.client.calls.router import Router
from twisted_kv.client.clerk import router_of

__all__ = ["instrument", "uninstrument"]

SYSTEM: Final = "twisted_kv"
BUCKET_SECONDS: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_KEY_CALLS: Final = ("get", "entry", "exists", "put", "append", "put_hash", "increment", "update", "touch", "delete")
_OTHER_CALLS: Final = ("get_many", "put_many", "delete_many", "delete_prefix", "count", "transact", "transaction")
_CALLS_OF_OBJECTS: Final = {
    "JobQueue": ("queue", ("put", "next", "count", "counts", "jobs", "cancel", "retry", "retry_all", "clear")),
    "Job": ("job", ("finish", "give_back", "fail")),
    "Topic": ("topic", ("publish", "position", "info", "delete")),
    "ConsumedEvent": ("event", ("finish", "give_back")),
    "Lock": ("lock", ("acquire", "release", "holders")),
}
"""For each class, the start of its span names, and its methods."""
_CANCELLATIONS: Final = (asyncio.CancelledError, defer.CancelledError, CancelledError, GeneratorExit)

_is_in_call: Final = ContextVar("twisted_kv.telemetry", default=False)
"""Whether a Deferred client is executing a call. The calls that it makes on itself get no spans."""


class _Method(NamedTuple):
    owner: Any
    name: str
    operation: str
    wrap: Callable[[Any, Callable[..., _Call]], Any]


class _Telemetry:
    """The tracer and the histogram, and the methods that have been replaced."""

    def __init__(self, tracers: TracerProvider | None, meters: MeterProvider | None, records_keys: bool) -> None:
        try:
            from opentelemetry import metrics, propagate, trace
        except ImportError:
            raise ImportError("telemetry needs OpenTelemetry: pip install 'twisted-kv[telemetry]'") from None
        self.trace, self.propagate = trace, propagate
        self.records_keys = records_keys
        self.tracers = tracers
        self.tracer = trace.get_tracer(SYSTEM, __version__, tracers)
        self.durations = metrics.get_meter(SYSTEM, __version__, meters).create_histogram(
            "db.client.operation.duration",
            "s",
            "Duration of calls to the store, including retries.",
            explicit_bucket_boundaries_advisory=BUCKET_SECONDS,
        )
        self.replaced: list[tuple[_Method, Any]] = []

    def note_error(self, span: Span, kind: str, message: object) -> dict[str, str]:
        """Mark a span as failed, and return the attributes of the error. Its message may contain a key."""
        attributes = {"error.type": kind}
        span.set_attributes(attributes)
        span.set_status(self.trace.StatusCode.ERROR, str(message) if self.records_keys else None)
        return attributes

    def use(self, span: Span) -> AbstractContextManager[object]:
        """Return a context manager in which a span is the parent of new ones."""
        return self.trace.use_span(span, record_exception=False, set_status_on_exception=False)

    @contextmanager
    def task_span(self, name: str, kind: Any, attributes: Mapping[str, Any], parent: Any = None) -> Iterator[Span]:
        span = self.tracer.start_span(name, parent, kind, {"messaging.system": SYSTEM, **attributes})
        try:
            with self.use(span):
                yield span
        except BaseException as error:
            if not isinstance(error, _CANCELLATIONS):
                self.note_error(span, type(error).__name__, error)
            raise
        finally:
            span.end()


class _Call:
    """The span and the start time of one call."""

    def __init__(self, telemetry: _Telemetry, operation: str, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        self._telemetry = telemetry
        self._attributes = attributes = {"db.system.name": SYSTEM, "db.operation.name": operation}
        if telemetry.records_keys and operation in _KEY_CALLS:
            key = args[0] if args else kwargs.get("key")
            attributes = attributes | ({"twisted_kv.key": key} if isinstance(key, str) else {})
        self._span = telemetry.tracer.start_span(operation, None, telemetry.trace.SpanKind.CLIENT, attributes)
        self._began = perf_counter()

    def end(self, error: BaseException | None = None) -> None:
        """End the span, and record the duration. A cancellation is not an error."""
        if error is not None and not isinstance(error, _CANCELLATIONS):
            self._attributes |= self._telemetry.note_error(self._span, type(error).__name__, error)
        context = self._telemetry.trace.set_span_in_context(self._span)  # links an exemplar to the trace
        self._telemetry.durations.record(perf_counter() - self._began, self._attributes, context)
        self._span.end()

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.end(error)


_active: _Telemetry | None = None


def instrument(
    *,
    tracer_provider: TracerProvider | None = None,
    meter_provider: MeterProvider | None = None,
    record_keys: bool = False,
) -> None:
    """Record a span and a duration for each call of every Clerk in this process, and for each Django task.

    Args:
        tracer_provider, meter_provider: the providers to use instead of OpenTelemetry's global ones.
        record_keys: whether spans include the key of a single-key call, and error messages. A message can contain
            keys, and can quote a value that a typed view or your own code has rejected.

    Calling this again replaces the settings.
    """
    global _active
    telemetry = _Telemetry(tracer_provider, meter_provider, record_keys)
    uninstrument()
    for method in _methods():
        telemetry.replaced.append((method, vars(method.owner).get(method.name)))
        original = getattr(method.owner, method.name)
        wrapper = wraps(original)(method.wrap(original, partial(_Call, telemetry, method.operation)))
        wrapper.instruments = original  # type: ignore[attr-defined]  # so that it does not count as an override
        setattr(method.owner, method.name, wrapper)
    _active = telemetry


def uninstrument() -> None:
    """Stop recording spans and durations."""
    global _active
    telemetry, _active = _active, None
    for method, original in telemetry.replaced if telemetry else ():
        if original is None:
            delattr(method.owner, method.name)
        else:
            setattr(method.owner, method.name, original)


@contextmanager
def sending_task(queue: str, task: str) -> Iterator[dict[str, str]]:
    """Trace the enqueuing of a task. Yield the headers for its message, which are empty if telemetry is off."""
    if (telemetry := _active) is None:
        yield {}
        return
    with telemetry.task_span(f"send {queue}", telemetry.trace.SpanKind.PRODUCER, _of_task("send", queue, task)):
        yield trace_headers()


@contextmanager
def running_task(queue: str, task: str, id: str, headers: Mapping[str, str]) -> Iterator[Callable[[str, str], object]]:
    """Trace one attempt of a task, as a part of the trace in its message's headers.

    Yield a function that marks the attempt as failed, given the name of an exception class and a message.
    """
    if (telemetry := _active) is None:
        yield lambda *_: None
        return
    kind, attributes = telemetry.trace.SpanKind.CONSUMER, _of_task("process", queue, task)
    with (
        continuing_trace(headers),
        telemetry.task_span(f"process {queue}", kind, attributes | {"messaging.message.id": id}) as span,
    ):
        yield partial(telemetry.note_error, span)


def trace_headers() -> dict[str, str]:
    """Return the headers with which another process continues the current trace."""
    headers: dict[str, str] = {}
    if _active is not None:
        _active.propagate.inject(headers)
    return headers


@contextmanager
def continuing_trace(headers: Mapping[str, str]) -> Iterator[None]:
    """Make the trace and the baggage in these headers the current ones."""
    token = _active and context.attach(_active.propagate.extract(headers))
    try:
        yield
    finally:
        if token:
            context.detach(token)


def flush() -> None:
    """Export the waiting spans. A ``multiprocessing`` child must do so, as it skips the provider's exit handler."""
    if _active is not None:
        getattr(_active.tracers or _active.trace.get_tracer_provider(), "force_flush", lambda: None)()


def _of_task(operation: str, queue: str, task: str) -> dict[str, str]:
    names = dict.fromkeys(("messaging.operation.name", "messaging.operation.type"), operation)
    return names | {"messaging.destination.name": queue, "code.function.name": task}


def _methods() -> Iterator[_Method]:
    """Yield every method that gets a span."""
    for api, wrap in ((twisted_kv, _of_deferreds), (twisted_kv.asyncio, _waiting), (twisted_kv.blocking, _waiting)):
        yield from [_Method(api.Clerk, name, name, wrap) for name in _KEY_CALLS + _OTHER_CALLS]
        for kind, (subject, names) in _CALLS_OF_OBJECTS.items():
            yield from [_Method(getattr(api, kind), name, f"{subject}.{name}", wrap) for name in names]
    yield from [_Method(blocking_client.Futures, name, name, _of_futures) for name in _KEY_CALLS + _OTHER_CALLS]
    # In a Twisted program, the end of a job's block calls the public methods instead.
    yield _Method(twisted_kv.asyncio.Job, "__aexit__", "job.exit", _waiting)
    yield _Method(twisted_kv.blocking.Job, "__exit__", "job.exit", _waiting)
    # A scan gets a span for each page, because the program does its own work between them.
    yield _Method(Router, "read_page", "scan", _of_deferreds)
    yield _Method(asyncio_client, "_read_page", "scan", _waiting)
    yield _Method(blocking_client, "read_page", "scan", _waiting)


def _waiting(method: Any, begin: Callable[..., _Call]) -> Any:
    """Wrap a method that blocks, or a coroutine function."""

    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        with begin(args, kwargs):
            return method(self, *args, **kwargs)

    async def call_async(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        with begin(args, kwargs):
            return await method(self, *args, **kwargs)

    return call_async if iscoroutinefunction(method) else call


def _of_futures(method: Any, begin: Callable[..., _Call]) -> Any:
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        begun = begin(args, kwargs)
        future: Future[Any] = _start(begun, partial(method, self, *args, **kwargs))
        future.add_done_callback(lambda done: begun.end(None if done.cancelled() else done.exception()))
        return future

    return call


def _of_deferreds(method: Any, begin: Callable[..., _Call]) -> Any:
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _is_in_call.get() or not router_of(self).is_used_directly:
            return method(self, *args, **kwargs)
        begun, token = begin(args, kwargs), _is_in_call.set(True)
        try:
            return _start(begun, partial(method, self, *args, **kwargs)).addBoth(_end_with, begun)
        finally:
            _is_in_call.reset(token)

    return call


def _start(begun: _Call, call: Callable[[], Any]) -> Any:
    try:
        return call()
    except BaseException as error:
        begun.end(error)
        raise


def _end_with(result: Any, begun: _Call) -> Any:
    _is_in_call.set(False)  # on asyncio's reactor, a connection keeps the context of the call that opened it
    begun.end(result.value if isinstance(result, Failure) else None)
    return result
