"""The program of the guide "Run a nightly import" is right although its processes and the server are killed.

Three copies run under a supervisor that restarts them. Only the program's times and its date are replaced.
"""

import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import coord
from tests.e2e.support.subprocesses import Subprocess
from tests.support.documents import example
from tests.support.waiting import PATIENCE, until

SHARDS = 40
REPLACEMENTS = {
    '"0,10,20 2 * * *"': '"1s", ttl=4',
    "datetime.now(UTC)": "datetime(2030, 1, 1)",
    'dedup_window="1d"': 'dedup_window="1d", ttl=4, backoff=0.2',
    "timeout=0": "timeout=0, ttl=4",
    "(5, 60)": "(0.1, 0.5)",
}
CRASHES = {"scheduler", "split", "shard", "after arriving", "before the merge", "after the merge"}

# The application's functions. They also kill their process, once at each of the `CRASHES`.
IMPORTS = f"""
import os, signal, time
from pathlib import Path
import coord

folder = Path(__file__).parent

def crash(name):
    try:
        (folder / "crashes" / name).touch(exist_ok=False)
    except FileExistsError:
        return
    os.kill(os.getpid(), signal.SIGKILL)

def plan(night):
    return {{str(shard): f"customer-{{shard % 3}}" for shard in range({SHARDS})}}

def load(night, shard):
    time.sleep(0.05)
    if shard == "20":
        crash("shard")
    while shard == "30" and not (folder / "restarted").exists():
        time.sleep(0.05)
    (folder / "shards" / shard).touch()

def merge(night):
    with open(folder / "merges", "a") as merges:
        print(len(os.listdir(folder / "shards")), file=merges)

put, arrive = coord.Queue.put, coord.types.Latch.arrive

def put_and_crash(queue, item, **options):
    if queue.name == "nights":
        crash("scheduler")
    elif queue.name == "merges":
        crash("before the merge")
    elif item[1] == "10":
        crash("split")

    job = put(queue, item, **options)
    (folder / "jobs" / f"{{queue.name}} {{job}}").touch()
    if queue.name == "merges":
        crash("after the merge")
    return job

def arrive_and_crash(latch, name):
    count = arrive(latch, name)
    if name == "5":
        crash("after arriving")
    return count

coord.Queue.put, coord.types.Latch.arrive = put_and_crash, arrive_and_crash
"""


def write_program(folder: Path) -> Path:
    program = example("guides/pipeline.md", "def split")
    for original, replacement in REPLACEMENTS.items():
        assert original in program
        program = program.replace(original, replacement)

    for name in ("crashes", "shards", "jobs"):
        (folder / name).mkdir()
    (folder / "imports.py").write_text(IMPORTS)
    (folder / "nightly.py").write_text(program)
    return folder / "nightly.py"


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_every_shard_is_imported_before_the_merge(fresh_server, tmp_path):
    """Shard 30 waits for the restart of the server, so that this and the deployment happen during the import."""
    server = fresh_server()
    program = write_program(tmp_path)

    def names(folder: str) -> list[str]:
        return [path.name for path in (tmp_path / folder).iterdir()]

    with ExitStack() as stack:
        client = stack.enter_context(coord.connect(server.endpoint, timeout=PATIENCE))
        copies: list[Subprocess] = []

        def supervise_until(condition, what: str) -> None:
            def step() -> bool:
                copies[:] = [copy for copy in copies if copy.running]
                while len(copies) < 3:
                    copy = Subprocess(sys.executable, str(program), environment={"COORD_ENDPOINTS": server.endpoint})
                    copies.append(stack.enter_context(copy))
                return condition()

            until(step, what, seconds=120)

        def is_done() -> bool:
            is_idle = not any(client.queue(name).depth().total for name in ("nights", "shards", "merges"))
            return is_idle and (tmp_path / "merges").exists()

        supervise_until(lambda: len(names("shards")) >= SHARDS // 2, "half of the shards are imported")
        server.kill()
        server.start()
        for copy in copies:
            if copy.running:
                copy.signal(signal.SIGTERM)
        (tmp_path / "restarted").touch()
        supervise_until(is_done, "the merge is done")

    assert set(names("crashes")) == CRASHES
    assert set((tmp_path / "merges").read_text().split()) == {str(SHARDS)}  # a crash may repeat the merge's job
    queues = [name.split()[0] for name in names("jobs")]
    assert [queues.count(name) for name in ("nights", "shards", "merges")] == [1, SHARDS, 1]
