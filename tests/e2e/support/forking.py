"""Holds every recipe and starts a child: ``python -m tests.e2e.support.forking METHOD API ENDPOINT NAMESPACE``.

The parent prints "intact" if it still holds everything afterwards. The child's exit status reports whether it held
nothing.
"""

import asyncio
import faulthandler
import multiprocessing
import signal
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import coord
from tests.e2e.support.holds import HOLDS, Held
from tests.support.both_apis import resolve, run_with_client

SECONDS = 40  # a hung process dumps its stacks and exits
SHORT_SECONDS = 8.0  # missing ownership is reported immediately, even on a busy machine

held: dict[str, Held] = {}
"""The recipes held by this process or its parent."""


def child(api: str, endpoint: str, namespace: str) -> None:
    """Check that the child owns nothing of the parent's, can use its views, and can acquire its own locks."""
    faulthandler.dump_traceback_later(SHORT_SECONDS, exit=True)
    asyncio._set_running_loop(None)  # a child forked inside a loop still counts as running it
    problems = _check_inherited(api)
    faulthandler.dump_traceback_later(SECONDS, exit=True)

    async def use_own_client(client: Any) -> None:
        if await resolve(client.lock("lock").acquire(blocking=False)) is not False:
            problems.append("the parent's lock was free")
        own = await resolve(client.lock("own").acquire())
        await resolve(own.put("written", "by the child"))

    run_with_client(api, use_own_client, endpoint, namespace)

    # This client is never closed. Its lease must still end with the child.
    unclosed = coord.connect(endpoint, namespace=namespace, timeout=20)
    kept = unclosed.lock("forgotten", ttl=600).acquire()
    kept.check()

    faulthandler.cancel_dump_traceback_later()
    if problems:
        sys.exit("\n".join(problems))


def _check_inherited(api: str) -> list[str]:
    """Check and release everything that the child has inherited, and return the problems."""
    problems = []
    for name, (check, release, is_view) in held.items():
        try:
            found = _call(check)
            if not (is_view and found) and name != "double_barrier":  # a double barrier reports nothing until it exits
                problems.append(f"{name} shows {found!r}")
        except coord.CoordError as error:
            if is_view and api == "blocking":
                problems.append(f"{name} was not opened again: {error!r}")

        # The parent will check that this has had no effect.
        with suppress(coord.CoordError):
            _call(release)
    return problems


def _call(function: Callable[[], Any]) -> Any:
    """Return the result of a blocking or asyncio function, in a process with no running loop."""
    result = function()
    return asyncio.run(result) if isinstance(result, Coroutine) else result


def main(method: str, api: str, endpoint: str, namespace: str) -> None:
    signal.alarm(SECONDS)
    faulthandler.register(signal.SIGALRM, all_threads=True, chain=True)

    async def parent(client: Any) -> None:
        for name, hold in HOLDS.items():
            held[name] = await hold(client)
        before = await _snapshot(client)

        context: Any = multiprocessing.get_context(method)
        process = context.Process(target=child, args=(api, endpoint, namespace))
        process.start()
        process.join()
        assert process.exitcode == 0, f"the child ended with {process.exitcode}"

        # The parent has lost nothing, and its client still works.
        after = await _snapshot(client)
        assert after == before, [set(new) ^ set(old) for new, old in zip(after, before, strict=True)]
        for recipe in held.values():
            await resolve(recipe.check())
        await resolve(client.put("written", "by the parent"))

        for recipe in held.values():
            await resolve(recipe.release())
        keys, _, _ = await _snapshot(client)
        assert not keys

    run_with_client(api, parent, endpoint, namespace)
    print("intact")


async def _snapshot(client: Any) -> tuple[Any, ...]:
    """Return the leased keys of recipes, all leases, and this process's threads."""
    found = await resolve(client.range("", prefix=True))
    leased = [item for item in found.items if item.lease and not item.name.startswith("coord/processes/")]
    keys = {item.name: (item.create_revision, item.mod_revision) for item in leased}
    leases = set(await resolve(client.lease.list()))
    return keys, leases, {thread.name for thread in threading.enumerate()}


if __name__ == "__main__":
    main(*sys.argv[1:])
