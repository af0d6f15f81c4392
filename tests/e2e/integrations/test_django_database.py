"""Django's background work survives when PostgreSQL ends its connections, as it does in a restart.

`django(program, **options)` runs a program with these options in `DATABASES`. In `BACKGROUND`, four kinds of work keep
reading the current phase from a table, and print it after their own name.
"""

import json
from collections.abc import Callable
from urllib.parse import urlsplit

import psycopg
import pytest

from tests.e2e.support.subprocesses import Subprocess, python

KINDS = ("command", "consume", "every", "on_change")

SETUP = """
import json
import sys

import coord
import django
from coord.integrations.django import LeaderCommand, uses_database
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction

settings.configure(INSTALLED_APPS=["coord.integrations.django"], DATABASES={"default": json.loads(sys.argv[1])})
django.setup()

def select(query):
    with connection.cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0]
"""

BACKGROUND = """
def report(kind):
    print(f"{kind}: {select('SELECT name FROM phase')}")

@uses_database
def handle(job):
    report("consume")

@coord.every(1, name="report")
@uses_database
def periodic():
    report("every")

@uses_database
def changed(change):
    report("on_change")

class Command(LeaderCommand):
    def handle_leader(self, leader, *args, **options):
        while not leader.ended.wait(0.2):
            report("command")
            queue.put("job")
            config.update({"round": config.current["round"] + 1})

queue = coord.queue("jobs")
worker = queue.consume(handle).start()
job = periodic.start()
with coord.config("/app/", defaults={"round": 0}, on_change=changed, call_on_open=False) as config:
    call_command(Command())
"""

CALLERS = """
@uses_database
def transaction_id():
    return select("SELECT txid_current()")

class Command(LeaderCommand):
    def handle_leader(self, leader, *args, **options):
        return str(select("SELECT pg_backend_pid()"))

transaction_id()
assert connection.connection is None, "a thread that ends now would leave its connection open"

with transaction.atomic():
    assert transaction_id() == transaction_id()

assert Command().handle() == Command().handle(), "a command that works keeps its connection"
"""

END_CONNECTIONS = """
SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity
WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
"""

IDLE_CONNECTION = """
select("SELECT 1")

other = connection.copy()
other.cursor().execute(sys.argv[2])
uses_database(select)("SELECT 1")
"""

type Django = Callable[..., Subprocess]


@pytest.fixture
def django(endpoint: str, database: str) -> Django:
    url = urlsplit(database)
    settings = {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": url.hostname,
        "PORT": url.port,
        "USER": url.username,
        "NAME": url.path.lstrip("/"),
    }

    def start(program: str, *arguments: str, **options: object) -> Subprocess:
        environment = {"COORD_ENDPOINTS": endpoint}
        return python(SETUP + program, json.dumps({**settings, **options}), *arguments, environment=environment)

    return start


@pytest.mark.parametrize("max_age", [0, None], ids=["default", "persistent"])
def test_all_background_work_reconnects(django: Django, database: str, max_age: int | None) -> None:
    with psycopg.connect(database, autocommit=True) as administrator:
        administrator.execute("CREATE TABLE phase AS SELECT 'before' AS name")

        with django(BACKGROUND, CONN_MAX_AGE=max_age) as process:
            for kind in KINDS:
                process.wait_for(f"{kind}: before")

            assert administrator.execute(END_CONNECTIONS).fetchall()
            administrator.execute("UPDATE phase SET name = 'after'")

            for kind in KINDS:
                process.wait_for(f"{kind}: after")


def test_with_health_checks_no_call_fails(django: Django) -> None:
    with django(IDLE_CONNECTION, END_CONNECTIONS, CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=True) as process:
        assert process.wait_for_exit() == 0, process.text


def test_a_connection_is_closed_unless_the_caller_needs_it(django: Django) -> None:
    with django(CALLERS) as process:
        assert process.wait_for_exit() == 0, process.text
