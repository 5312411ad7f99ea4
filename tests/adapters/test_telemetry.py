"""Each call of a Clerk gets one span and one duration, and only while telemetry is on."""

import asyncio
import sys

import pytest
import pytest_twisted
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import twisted_kv
from tests.adapters.test_typed_clerks import done, listed
from twisted_kv import Conflict, blocking, telemetry
from twisted_kv import asyncio as with_asyncio

SPANS = "put put get_many update scan lock.acquire lock.release queue.put queue.next job.finish delete_prefix"


class Recorder:
    def __init__(self):
        self.exporter, self.reader, tracers = InMemorySpanExporter(), InMemoryMetricReader(), TracerProvider()
        tracers.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.tracer = tracers.get_tracer("program")
        self.providers = {"tracer_provider": tracers, "meter_provider": MeterProvider([self.reader])}

    @property
    def spans(self):
        return self.exporter.get_finished_spans()

    def counts(self):
        (metric,) = self.reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
        assert (metric.name, metric.unit) == ("db.client.operation.duration", "s")
        points = metric.data.data_points
        return {
            (each.attributes["db.operation.name"], each.attributes.get("error.type")): each.count for each in points
        }


@pytest.fixture
def recorder():
    recorder = Recorder()
    telemetry.instrument(**recorder.providers)
    yield recorder
    telemetry.uninstrument()


async def use(clerk, recorder):
    with recorder.tracer.start_as_current_span("request"):
        await done(clerk.put("secret/key", "secret value"))
        with pytest.raises(Conflict, match="secret"):
            await done(clerk.put("secret/key", "", if_revision=0))
        assert len(await done(clerk.get_many(["secret/key", "secret/other"]))) == 1
        await done(clerk.update("secret/key", str.upper))
        assert await listed(clerk.keys("secret/")) == ["secret/key"]
        lock, queue = clerk.lock("secret"), clerk.queue("secret")
        await done(lock.acquire())
        await done(lock.release())
        await done(queue.put("secret job"))
        await done((await done(queue.next())).finish())
        await done(clerk.delete_prefix("secret/"))
    await done(clerk.close())
    *calls, request = recorder.spans
    assert [span.name for span in calls] == SPANS.split()
    assert {(span.kind, span.parent.span_id) for span in calls} == {(SpanKind.CLIENT, request.context.span_id)}
    assert [span.status.status_code is StatusCode.ERROR for span in calls[:3]] == [False, True, False]
    assert recorder.counts() == {(name, None): 1 for name in SPANS.split()} | {("put", "Conflict"): 1}
    assert "secret" not in "".join([span.to_json() for span in calls]) + recorder.reader.get_metrics_data().to_json()


@pytest.mark.parametrize("api", [blocking, with_asyncio])
def test_each_call_is_recorded_once_without_keys_or_values(node, recorder, api):
    asyncio.run(use(api.Clerk(node), recorder))


def test_the_end_of_a_block_is_recorded(node, recorder):
    async def with_coroutines():
        async with with_asyncio.Clerk(node) as clerk, clerk.lock("traced block"):
            await (queue := clerk.queue("traced block")).put("job")
            async with await queue.next():
                pass

    telemetry.instrument(**recorder.providers)
    with blocking.Clerk(node) as clerk, clerk.lock("traced block"):
        (queue := clerk.queue("traced block")).put("job")
        with queue.next():
            pass
    asyncio.run(with_coroutines())
    spans = ["lock.acquire", "queue.put", "queue.next", "job.exit", "lock.release"]
    assert [span.name for span in recorder.spans] == 2 * spans


@pytest_twisted.ensureDeferred
async def test_the_calls_of_a_twisted_program_are_recorded_too(node, recorder):
    clerk = twisted_kv.Clerk(node)
    assert not clerk._overrides("get")  # otherwise get_many would send one call for each key
    await use(clerk, recorder)


def test_keys_and_error_messages_are_recorded_on_request(node, recorder):
    telemetry.instrument(**recorder.providers, record_keys=True)
    with blocking.Clerk(node) as clerk, pytest.raises(Conflict):
        clerk.put(key="k", value="secret", if_revision=77)
    (span,) = recorder.spans
    assert span.attributes["twisted_kv.key"] == "k" and "revision 77" in span.status.description
    assert "secret" not in span.to_json()


def test_a_future_is_recorded_until_it_ends_and_a_cancellation_is_no_error(silent, recorder):
    with blocking.Clerk(silent) as clerk:
        future = clerk.futures.get("k")
        assert not recorder.spans
        future.cancel()
    assert recorder.counts() == {("get", None): 1}


def test_a_task_continues_the_trace_of_its_sender(recorder):
    with telemetry.sending_task("mail", "shop.send") as headers:
        pass
    with pytest.raises(KeyError), telemetry.running_task("mail", "shop.send", "7", headers):
        raise KeyError("secret")
    sent, ran = recorder.spans
    assert (sent.name, ran.name, ran.parent.span_id) == ("send mail", "process mail", sent.context.span_id)
    assert ran.attributes["error.type"] == "KeyError" and "secret" not in ran.to_json()


def test_without_telemetry_all_methods_are_the_original_ones():
    def methods():
        return [vars(method.owner).get(method.name) for method in telemetry._methods()]

    before = methods()
    telemetry.instrument()
    assert not {*methods()} & {*before}
    telemetry.uninstrument()
    assert methods() == before
    with telemetry.sending_task("mail", "shop.send") as headers:
        assert headers == {}


def test_a_missing_library_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ImportError, match=r"twisted-kv\[telemetry\]"):
        telemetry.instrument()
