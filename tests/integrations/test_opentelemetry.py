"""OpenTelemetry spans and metrics.

The `tracer` fixture instruments coord, so tests need it even if they do not use it. Spans then go to `spans`, and
metrics to `reader`. A put with `lease=7` is refused, because that lease does not exist.
"""

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

import coord
from coord.integrations.opentelemetry import instrument, uninstrument


@pytest.fixture
def spans():
    return InMemorySpanExporter()


@pytest.fixture
def reader():
    return InMemoryMetricReader()


@pytest.fixture
def tracer(spans, reader):
    provider = TracerProvider()
    meters = MeterProvider([reader])
    provider.add_span_processor(SimpleSpanProcessor(spans))
    instrument(tracer_provider=provider, meter_provider=meters)
    yield provider.get_tracer("test")
    uninstrument()
    meters.shutdown()


def test_calls_are_children_of_the_callers_span(tracer, spans):
    with coord.connect("memory://") as client, tracer.start_as_current_span("request") as request:
        client.put("secret", "xyzzy")
        with pytest.raises(coord.RequestRefused):
            client.put("secret", "xyzzy", lease=7)

    put, refused = [span for span in spans.get_finished_spans() if span.name == "Put"]
    assert put.parent.span_id == request.get_span_context().span_id
    assert request.start_time <= put.start_time < put.end_time <= request.end_time
    assert put.attributes["db.system.name"] == "etcd"
    assert put.status.status_code is StatusCode.UNSET

    assert refused.status.status_code is StatusCode.ERROR
    assert refused.attributes["error.type"] == "LeaseNotFound"


def test_neither_keys_nor_values_nor_names_are_recorded(tracer, spans, reader):
    """The key and the lock's name are "secret", and the value is "xyzzy". The span of the lock shows that something was
    recorded.
    """
    with coord.connect("memory://") as client, client.lock("secret"):
        client.put("secret", "xyzzy")
        with pytest.raises(coord.RequestRefused):
            client.put("secret", "xyzzy", lease=7)

    recorded = "".join(span.to_json() for span in spans.get_finished_spans()) + reader.get_metrics_data().to_json()
    assert "acquire lock" in recorded
    assert "secret" not in recorded
    assert "xyzzy" not in recorded


def test_lease_renewals_are_no_traces(tracer, spans, reader):
    """A renewal appears in the metrics, but gets no span."""
    with coord.connect("memory://") as client:
        client.lease.keep_alive_once(client.session(ttl=10).lease)
    assert "LeaseKeepAlive" not in {span.name for span in spans.get_finished_spans()}
    assert "LeaseKeepAlive" in reader.get_metrics_data().to_json()


def test_the_count_of_losses_starts_at_zero(tracer, reader):
    """Otherwise an alert on its increase would miss the first loss."""
    scopes = reader.get_metrics_data().resource_metrics[0].scope_metrics
    (lost,) = [metric for scope in scopes for metric in scope.metrics if metric.name == "coord.lock.lost"]
    counts = [(point.attributes, point.value) for point in lost.data.data_points]
    assert ({"coord.kind": "lock", "coord.cause": "unreachable"}, 0) in counts


def test_a_port_is_a_number(tracer, spans):
    """The call fails, because nothing listens there. Its span still has the endpoint, split into a host and an int."""
    with coord.connect("http://127.0.0.1:1", timeout=0.1) as client, pytest.raises(coord.CoordError):
        client.get("k")
    (call,) = spans.get_finished_spans()
    assert call.attributes["server.address"] == "127.0.0.1"
    assert call.attributes["server.port"] == 1


def test_it_can_be_instrumented_again(tracer, spans):
    """The fixture has already instrumented coord. Repeating either call is harmless, and leaves no instrumentation
    behind.
    """
    instrument()
    uninstrument()
    uninstrument()

    with coord.connect("memory://") as client:
        client.put("k", "v")
    assert spans.get_finished_spans() == ()


def test_a_trace_follows_a_job(tracer, spans):
    """The first attempt fails with a message that quotes the item. The other job is enqueued outside a trace."""

    def handle(job):
        with tracer.start_as_current_span("work"):
            pass
        if job.item == "xyzzy" and job.attempts == 1:
            raise ValueError(job.item)

    with coord.connect("memory://") as client:
        mail = client.queue("mail", backoff=0)
        with tracer.start_as_current_span("request") as request:
            job_id = mail.put("xyzzy")
        mail.put("other")
        with tracer.start_as_current_span("startup"), mail.consume(handle).start():
            mail.join()

    finished = spans.get_finished_spans()
    failed, retried, other = [span for span in finished if span.name == "process mail"]
    assert failed.parent.span_id == retried.parent.span_id == request.context.span_id
    assert [link.context.span_id for link in retried.links] == [request.context.span_id]
    assert other.parent is None
    assert not other.links
    assert (failed.attributes["messaging.message.id"], failed.attributes["error.type"]) == (job_id, "ValueError")
    assert "xyzzy" not in failed.to_json()
    assert next(span for span in finished if span.name == "work").parent.span_id == failed.context.span_id
