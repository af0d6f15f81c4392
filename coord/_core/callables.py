"""Classifies and calls the functions that users pass to recipes, decorators and integrations.

Calling a coroutine function or a generator function does not run its body. If that goes undetected, work is recorded as
done without having run, or runs after its lock was released. The `check` functions reject what can be detected in
advance; `call` catches the rest, such as a lambda that returns a coroutine.

The ``async_`` functions are for asyncio. The generated blocking classes use their counterparts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator, ContextDecorator
from functools import partial
from types import AsyncGeneratorType, GeneratorType
from typing import Any, ParamSpec, TypeVar, overload

from coord.errors import UsageError

P = ParamSpec("P")
R = TypeVar("R")


def is_async(function: object) -> bool:
    """Return whether a function, method, partial or callable object is a coroutine function.

    Raises:
        UsageError: If it is not callable, or is a generator function.
    """
    import inspect  # slow to import, and a plain lock does not need it

    if not callable(function):
        raise UsageError(f"{function!r} is not a function")
    target: object = function
    while isinstance(target, partial):
        target = target.func
    candidates = (function, target, type(target).__call__)
    if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in candidates):
        raise UsageError(f"{function!r} is a generator function; calling it does not run its body")
    return any(inspect.iscoroutinefunction(each) for each in candidates)


def parameters(function: Callable[..., Any]) -> list[str]:
    """Return a function's parameter names, or no names for a builtin without a signature."""
    import inspect

    try:
        return list(inspect.signature(function).parameters)
    except ValueError:
        return []


def check_function(function: object) -> None:
    """Check a function that blocking code calls.

    Raises:
        UsageError: If it is not a plain function.
    """
    if is_async(function):
        raise UsageError(f"{function!r} is a coroutine function; use coord.aio for it")


def async_check_function(function: object) -> None:
    """Check a function that asyncio code awaits.

    Raises:
        UsageError: If it is not a coroutine function.
    """
    if not is_async(function):
        raise UsageError(f"{function!r} is not a coroutine function; use coord instead of coord.aio for it")


def check_callback(callback: object) -> None:
    """Like `check_function`, for an optional callback."""
    if callback is not None:
        check_function(callback)


def async_check_callback(callback: object) -> None:
    """Like `check_callback`, but both plain functions and coroutine functions are accepted."""
    if callback is not None:
        is_async(callback)


def call(function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a user-supplied function.

    Raises:
        UsageError: If it returned an awaitable, a generator or a `contextmanager` instead of doing its work.
    """
    return _completed(function, function(*args, **kwargs))


@overload
async def async_call(function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...


@overload
async def async_call(function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> object: ...


async def async_call(function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> object:
    """Like `call`, but an awaitable result is awaited first."""
    result = function(*args, **kwargs)
    return _completed(function, await result if isinstance(result, Awaitable) else result)


def _completed(function: object, result: R) -> R:
    if isinstance(result, Coroutine):
        result.close()  # avoids a second report: "coroutine was never awaited"
        raise UsageError(f"{function!r} returned a coroutine that never ran; await it, and use coord.aio")
    if isinstance(result, (GeneratorType, AsyncGeneratorType)):
        raise UsageError(f"{function!r} returned a generator, whose body would run too late; consume it first")
    if isinstance(result, (ContextDecorator, AsyncContextDecorator)) and hasattr(result, "gen"):
        raise UsageError(f"{function!r} returned a context manager whose generator never ran; use it in a with block")
    # Connections and pools are often awaitable too, but they are results, not pending work.
    if isinstance(result, Awaitable) and not isinstance(result, AbstractAsyncContextManager):
        raise UsageError(f"{function!r} returned an awaitable; await it in a coroutine function, and use coord.aio")
    return result
