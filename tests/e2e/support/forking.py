"""Holds every recipe and starts a child: ``python -m tests.e2e.support.forking METHOD FACE ENDPOINT NAMESPACE``.

The parent prints "whole" if it still holds everything afterwards. The child's exit status reports whether it held
nothing.
"""

from __future__ import annotations

import asyncio
import faulthandler
import multiprocessing
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import coord
from tests.e2e.support.holds import HOLDS, Guard
from tests.e2e.support.stage import Stage, play

SECONDS = 40  # a hung process dumps its stacks and exits
SHORT_SECONDS = 8.0  # missing ownership is reported immediately, even on a busy machine

held: dict[str, Guard] = {}
"""The recipes held by this process or its parent."""


def child(api: str, endpoint: str, namespace: str) -> None:
    """Check that the child owns nothing of the parent's, can use its views, and can acquire its own locks."""
    faulthandler.dump_traceback_later(SHORT_SECONDS, exit=True)
    asyncio._set_running_loop(None)  # a child forked inside a loop still counts as running it
    wrong = []
    for name, (look, leave, followed) in held.items():
        try:
            found = _done(api, look)
            if not (followed and found) and name != "double_barrier":  # a double barrier reports nothing until it exits
                wrong.append(f"{name} shows {found!r}")
        except coord.CoordError as error:
            if followed and api == "blocking":
                wrong.append(f"{name} was not opened again: {error!r}")
        try:
            _done(api, leave)
        except coord.CoordError:
            pass
    faulthandler.dump_traceback_later(SECONDS, exit=True)

    async def role(stage: Stage) -> None:
        if await stage.do(stage.client.lock("lock").acquire(blocking=False)) is not False:
            wrong.append("the parent's lock was free")
        own = await stage.do(stage.client.lock("own").acquire())
        await stage.do(own.put("written", "by the child"))

    play(api, endpoint, namespace, role)
    forgotten = coord.connect(endpoint, namespace=namespace, timeout=20)
    kept = forgotten.lock("forgotten", ttl=600).acquire()
    kept.check()
    _end(wrong)


def _end(wrong: list[str]) -> None:
    faulthandler.cancel_dump_traceback_later()
    if wrong:
        sys.exit("\n".join(wrong))


def _done(api: str, call: Callable[[], Any]) -> Any:
    """Return the result of a blocking or asyncio call, in a process with no running loop."""
    found = call()
    return asyncio.run(found) if isinstance(found, Coroutine) else found


def main(method: str, api: str, endpoint: str, namespace: str) -> None:
    signal.alarm(SECONDS)
    faulthandler.register(signal.SIGALRM, all_threads=True, chain=True)

    async def role(stage: Stage) -> None:
        for name, hold in HOLDS.items():
            held[name] = await hold(stage)
        before = await _seen(stage)
        process = multiprocessing.get_context(method).Process(target=child, args=(api, endpoint, namespace))  # type: ignore[attr-defined]  # every context has it
        process.start()
        process.join()
        assert process.exitcode == 0, f"the child ended with {process.exitcode}"
        after = await _seen(stage)
        assert after == before, [set(new) ^ set(old) for new, old in zip(after, before, strict=True)]
        for look, *_ in held.values():
            await stage.do(look())
        await stage.do(stage.client.put("written", "by the parent"))
        for _, leave, _ in held.values():
            await stage.do(leave())
        assert not (await _seen(stage))[0]

    play(api, endpoint, namespace, role)
    print("whole")


async def _seen(stage: Stage) -> tuple[Any, ...]:
    """Return the leased keys of recipes, all leases, and this process's threads."""
    found = await stage.do(stage.client.range("", prefix=True))
    leased = [item for item in found.items if item.lease and not item.name.startswith("coord/processes/")]
    keys = {item.name: (item.create_revision, item.mod_revision) for item in leased}
    leases = set(await stage.do(stage.client.lease.list()))
    return keys, leases, {thread.name for thread in threading.enumerate()}


if __name__ == "__main__":
    main(*sys.argv[1:])
