"""A program's first call may come after its main thread has ended, when `concurrent.futures` refuses all work."""

import pytest

from tests.conftest import make_server
from tests.e2e.support.subprocesses import python
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.process

PROGRAM = """
import asyncio, atexit, sys, threading
import coord

def blocking():
    with coord.lock("nightly"), coord.config("app/", cache_file=sys.argv[1]):
        with coord.register("orders", "127.0.0.1:1"), coord.discover("orders"):
            queue = coord.queue("mail")
            queue.put("item")
            with queue.consume(lambda job: None).start():
                queue.join()
    print("done")

async def main():
    async with coord.aio.lock("nightly"), coord.aio.config("app/", cache_file=sys.argv[1]):
        await coord.aio.queue("mail").put("item")
    print("done")

def with_asyncio():
    asyncio.run(main())

def in_a_thread(work):
    threading.Thread(target=lambda: (threading.main_thread().join(), work())).start()

{when}({work})
"""


@pytest.mark.parametrize("when", ["in_a_thread", "atexit.register"])
@pytest.mark.parametrize("work", ["blocking", "with_asyncio"])
@pytest.mark.parametrize("in_memory", [False, True], ids=["remote", "memory"])
def test_the_first_call_works_after_the_main_thread_has_ended(tmp_path, when, work, in_memory):
    cache = tmp_path / "cache.json"
    with make_server("bundled") as server:
        environment = {"COORD_ENDPOINTS": "memory://" if in_memory else server.start().endpoint}
        with python(PROGRAM.format(when=when, work=work), str(cache), environment=environment) as program:
            assert program.wait_for_exit(PATIENCE) == 0
            assert program.text.strip() == "done"
    assert cache.exists()
