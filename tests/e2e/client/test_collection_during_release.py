"""A garbage collection interrupts a release, and other code uses the guard meanwhile. That can crash Python 3.11."""

from __future__ import annotations

import pytest

from tests.e2e.support import subprocesses

PROGRAM = """
import gc, sys
import coord

# With this many instances, Python has no room left for attributes that the first ones did not have.
client = coord.connect(sys.argv[1], namespace=sys.argv[2], timeout=30)
guards = [client.lock(f"lock{number}", ttl=60).acquire() for number in range(50)]
garbage = []

def act_as_another_thread(phase, info):
    # Use up the free list of dicts, so that the next one starts a collection.
    garbage.append(info)
    garbage.extend({} for _ in range(80))

    interrupted = sys._getframe().f_back
    if phase == "start" and interrupted and interrupted.f_code.co_name == "_release" and guard._releasing:
        guard.note = "set during the release"

gc.freeze()
gc.callbacks.append(act_as_another_thread)
gc.set_threshold(1)
for guard in guards:
    guard.release()
    garbage.clear()
gc.callbacks.clear()
"""


@pytest.mark.process
def test_the_interpreter_survives(endpoint: str, prefix: bytes) -> None:
    with subprocesses.python(PROGRAM, endpoint, prefix.decode()) as program:
        assert program.wait_for_exit(120) == 0, program.text
        assert "Traceback" not in program.text
