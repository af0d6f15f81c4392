"""The loops in the section "Write your own loop" of the queue guide survive an outage that begins during a job."""

import ast
import textwrap
from collections.abc import Callable
from typing import Any

import pytest

import coord
from coord.errors import Unavailable
from coord.recipes.queue.queue import AsyncQueue
from tests.recipes.faults import lose_responses
from tests.recipes.queue.helpers import NOT_APPLIED, mail_queue
from tests.support.both_apis import Api
from tests.support.direct_backend import Sandbox
from tests.support.documents import example


class LastJobReached(BaseException):
    """Ends a loop that would run forever."""


def run_loop_of_the_guide(api: Api, mail: Any, on_print: Callable[..., None]) -> None:
    """Run the example's loop without its `break`, which only serves to end the example."""
    head = "async for job in mail:" if api.is_asyncio else "\nfor job in mail:"
    program = ast.parse(example("reference/queues.md", head))
    [loop] = [node for node in ast.walk(program) if isinstance(node, ast.For | ast.AsyncFor)]
    assert isinstance(loop.body.pop(), ast.Break)

    definition = "async def work():\n" if api.is_asyncio else "def work():\n"
    namespace: dict[str, Any] = {"coord": coord, "mail": mail, "print": on_print}
    exec(definition + textwrap.indent(ast.unparse(loop), "    "), namespace)
    api.run(namespace["work"]())


@pytest.mark.parametrize("response_is_lost", [False, True])
def test_the_loop_reaches_the_next_job_after_an_outage(api: Api, sandbox: Sandbox, response_is_lost: bool) -> None:
    """The acknowledgement of the first job raises `CallTimeout`, or `OutcomeUnknown` if its response is lost."""
    mail_queue(sandbox, "first", "last")
    client = sandbox.client()
    mail: Any = AsyncQueue(client, "mail") if api.is_asyncio else coord.Queue(client, "mail")
    printed: list[tuple[object, ...]] = []

    def begin_outage() -> None:
        client.failures += [Unavailable("the server is down")] * 100  # ten seconds of retries

    def on_print(*words: object) -> None:
        printed.append(words)
        if words == ("sending to", "last"):
            raise LastJobReached
        if len(printed) > 1:
            return

        if response_is_lost:
            lose_responses(client, NOT_APPLIED, then=begin_outage)
        else:
            begin_outage()

    with pytest.raises(LastJobReached):
        run_loop_of_the_guide(api, mail, on_print)

    assert "the server is unreachable" in str(printed[1])
