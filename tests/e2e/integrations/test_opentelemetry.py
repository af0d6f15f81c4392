"""An application whose spans are exported by the OpenTelemetry SDK.

Inside a span "first", the program takes a lock and then keeps putting a key, each time in a span "request". It prints
each finished span as its name, "root" or "child", "ok" or the type of its error, and its number of retries::

    Put: child Unavailable 0 retries
    request: child ok 2 retries

coord creates the span "Put" when the call has ended, so it records the call's retries on the application's "request".
That span is "ok" even then, because the program catches the error.
"""

import re
import signal

from tests.e2e.support.subprocesses import Subprocess, python
from tests.support.servers import ServerProcess
from tests.support.waiting import until

NOT_APPLICABLE = {"holder_killed": "it only records what its own process does"}

PROGRAM = """
import coord, threading
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
from coord.integrations.opentelemetry import instrument

def shown(span):
    parent = "root" if span.parent is None else "child"
    return f"{span.name}: {parent} {span.attributes.get('error.type', 'ok')} {len(span.events)} retries\\n"

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter(formatter=shown), schedule_delay_millis=50))
trace.set_tracer_provider(provider)
instrument()
coord.exit_on_sigterm()
tracer = trace.get_tracer("shop")
with tracer.start_as_current_span("first"), coord.lock("stock"):
    while True:
        with tracer.start_as_current_span("request"):
            try:
                coord.default_client().put("apples", "12", timeout=0.5)
            except coord.CoordError:
                pass
        threading.Event().wait(0.05)
"""


def start(server: ServerProcess) -> Subprocess:
    return python(PROGRAM, environment={"COORD_ENDPOINTS": server.endpoint})


def has_retried(program: Subprocess) -> bool:
    """Return whether a span "request" has at least one retry."""
    return re.search(r"request: child ok [1-9]\d* retries", program.text) is not None


def has_failed_put(program: Subprocess) -> bool:
    """Return whether a span "Put" has the name of an error class in place of "ok"."""
    return re.search(r"Put: child [A-Z]", program.text) is not None


def successful_puts(program: Subprocess) -> int:
    return program.text.count("Put: child ok")


def test_works(server: ServerProcess) -> None:
    """Calls and lock waits are children of the application's spans."""
    with start(server) as program:
        program.wait_for("request: child ok 0 retries")
        assert program.printed_at("acquire lock: child ok")
        assert program.printed_at("Put: child ok")


def test_server_restarted(server: ServerProcess) -> None:
    """While the server is down, spans record retries and failed calls. Once it is back, they record successes."""
    with start(server) as program:
        program.wait_for("Put: child ok")

        server.kill()
        until(lambda: has_retried(program), "an attempt that failed")
        until(lambda: has_failed_put(program), "a call that failed")

        before = successful_puts(program)
        server.start()
        until(lambda: successful_puts(program) > before + 5, "calls that succeed")


def test_clean_shutdown(server: ServerProcess) -> None:
    """After SIGTERM the process exits, and even its last call, the lease revocation, is exported."""
    with start(server) as program:
        program.wait_for("Put: child ok")

        program.signal(signal.SIGTERM)
        assert program.wait_for_exit() == 128 + signal.SIGTERM
        assert program.printed_at("first: root")
        assert program.printed_at("LeaseRevoke: root ok")
