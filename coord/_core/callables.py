"""Checks and calls the functions that users pass to recipes, decorators and integrations.

Calling a coroutine function or a generator function does not run its body. If that goes undetected, work is recorded as
done without having run, or runs after its lock was released. So every function is checked when it is passed, and is
called through `call` or `async_call`, which catch the rest, such as a lambda that returns a coroutine.

There are three kinds; docs/reference/callbacks.md lists the parameters of each.

* A *body* is a decorated function, a handler or a transaction. In asyncio it must be a coroutine function:
  `async_check_function`.
* A *callback* may be a plain function in asyncio too, and an awaitable result is awaited: `async_check_callback`.
* An *inline function* is called where nothing can be awaited, so it must always be plain: `check_inline`.

The generated blocking classes use the counterparts without ``async_``, which accept only plain functions.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator, ContextDecorator
from functools import partial
from types import AsyncGeneratorType, GeneratorType
from typing import Any, ParamSpec, TypeVar, overload

from coord._core.logs import SafeLogger
from coord.errors import UsageError

logger = SafeLogger("coord.background")
P = ParamSpec("P")
R = TypeVar("R")


def is_async(function: object, takes: Sequence[str] | None = None) -> bool:
    """Return whether a function, method, partial or callable object is a coroutine function.

    Args:
        function: What the user passed.
        takes: The names of the positional arguments that it will get; None if they are not known.

    Raises:
        UsageError: If it is not callable, is a generator function, or does not accept the arguments.
    """
    if not callable(function):
        raise UsageError(f"{function!r} is not a function")
    target: object = function
    while isinstance(target, partial):
        target = target.func
    candidates = (function, target, type(target).__call__)
    if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in candidates):
        raise UsageError(f"{function!r} is a generator function; calling it does not run its body")
    if takes is not None:
        check_arguments(function, takes)
    return any(inspect.iscoroutinefunction(each) for each in candidates)


def check_arguments(function: Callable[..., Any], takes: Sequence[str], keywords: Collection[str] = ()) -> None:
    """Raise `UsageError` unless a function accepts these arguments. A failed background call is only logged."""
    try:
        # A decorator may supply arguments itself, so the signature of the function that it wraps proves nothing.
        inspect.signature(function, follow_wrapped=False).bind(*takes, **dict.fromkeys(keywords))
    except ValueError:
        return  # a builtin without a signature
    except TypeError as error:
        arguments = ", ".join([*takes, *(f"{name}=..." for name in keywords)])
        raise UsageError(f"{function!r} cannot be called as function({arguments}): {error}") from None


def parameters(function: Callable[..., Any]) -> list[str]:
    """Return a function's parameter names, or no names for a builtin without a signature."""
    try:
        return list(inspect.signature(function).parameters)
    except ValueError:
        return []


def check_function(function: object, takes: Sequence[str] | None = None) -> None:
    """Check a body that blocking code calls.

    Raises:
        UsageError: If it is not a plain function, or as in `is_async`.
    """
    if is_async(function, takes):
        raise UsageError(f"{function!r} is a coroutine function; use coord.aio for it")


def async_check_function(function: object, takes: Sequence[str] | None = None) -> None:
    """Check a body that asyncio code awaits.

    Raises:
        UsageError: If it is not a coroutine function, or as in `is_async`.
    """
    if not is_async(function, takes):
        raise UsageError(
            f"{function!r} is not a coroutine function. Bind arguments with functools.partial instead of a lambda. "
            "Run blocking code with `await job.to_thread(function)`, or the same method of any other guard, "
            "or use coord instead of coord.aio"
        )


def check_callback(function: object, takes: Sequence[str] | None = None) -> None:
    """Check a callback that blocking code calls. Like a body, it must be a plain function."""
    check_function(function, takes)


def async_check_callback(function: object, takes: Sequence[str] | None = None) -> None:
    """Check a callback that asyncio code calls. Both plain functions and coroutine functions are accepted."""
    is_async(function, takes)


def check_inline(function: object, takes: Sequence[str] | None = None) -> None:
    """Check a function whose result is needed immediately, in blocking code and in asyncio.

    Raises:
        UsageError: If it is not a plain function, or as in `is_async`.
    """
    if is_async(function, takes):
        raise UsageError(f"{function!r} is a coroutine function, but it would not be awaited; pass a plain function")


def call(function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a user-supplied function.

    Raises:
        UsageError: If it returned an awaitable, a future, a generator or a `contextmanager` instead of doing its work.
    """
    return completed(function, function(*args, **kwargs))


@overload
async def async_call(function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...


@overload
async def async_call(function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> object: ...


async def async_call(function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> object:
    """Like `call`, but an awaitable result is awaited first."""
    return await async_completed(function, function(*args, **kwargs))


def notify(function: Callable[..., object], /, *args: object) -> None:
    """Like `call`, for a function that has no caller to report to. Its exception is logged."""
    try:
        call(function, *args)
    except Exception:
        logger.exception("the callback %r failed", function)


async def async_notify(function: Callable[..., object], /, *args: object) -> None:
    """Like `notify`, but an awaitable result is awaited first."""
    try:
        await async_call(function, *args)
    except Exception:
        logger.exception("the callback %r failed", function)


def completed(function: object, result: R) -> R:
    """Return the result of a call to `function`, or raise `UsageError` if it stands for work that is not done."""
    if isinstance(result, Coroutine):
        result.close()  # avoids a second report: "coroutine was never awaited"
        raise UsageError(f"{function!r} returned a coroutine that was not awaited, so it never ran")
    if isinstance(result, (Awaitable, Future)):
        raise UsageError(f"{function!r} returned a future or an awaitable; it must wait for the result itself")
    if isinstance(result, (GeneratorType, AsyncGeneratorType)):
        raise UsageError(f"{function!r} returned a generator, whose body would run too late; consume it first")
    if isinstance(result, (ContextDecorator, AsyncContextDecorator)) and hasattr(result, "gen"):
        raise UsageError(f"{function!r} returned a context manager whose generator never ran; use it in a with block")
    return result


async def async_completed(function: object, result: object) -> object:
    """Like `completed`, but an awaitable result is awaited first."""
    if isinstance(result, Awaitable):
        result = await result
        # Connections and pools are often awaitable too, but they are results, not pending work.
        if _is_resource(result):
            return result
    return completed(function, result)


def _is_resource(result: object) -> bool:
    return isinstance(result, AbstractAsyncContextManager) and not isinstance(
        result, (Coroutine, AsyncContextDecorator)
    )
