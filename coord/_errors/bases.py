"""The base classes of the errors in `with_asyncio`.

The annotations here are not postponed, because `typing.get_type_hints` would look their names up in `coord.errors`.
"""

from typing import Any, ClassVar


class CoordError(Exception):
    """Base class of all exceptions that coord raises.

    Attributes:
        retryable: True if the same call may succeed when retried.
        outcome_known: False if a write may or may not have taken effect.
        message: The error message.
        facts: The constructor's keyword arguments. Each is also exposed as an attribute, so callers never have to parse
            a message. Each class declares its own, with default values.
    """

    __module__ = "coord.errors"

    retryable: ClassVar[bool] = False
    outcome_known: ClassVar[bool] = True

    def __init__(self, message: str, **facts: Any) -> None:
        super().__init__(message)
        self.message = message
        self.facts = facts
        vars(self).update(facts)

    def __reduce__(self) -> tuple[Any, ...]:
        # Python's own method would not pass the facts to the constructor, and a subclass may require them.
        state = {"__notes__": list(self.__notes__)} if hasattr(self, "__notes__") else None
        return (_rebuild, (type(self), self.message, self.facts), state)


def _rebuild(kind: type[CoordError], message: str, facts: dict[str, Any]) -> CoordError:
    """Unpickle an error. Other versions of coord refer to this function, so its name and parameters must not change."""
    return kind(message, **facts)


_rebuild.__module__ = "coord.errors"


class WaitTimeout(CoordError, TimeoutError):
    """A wait timed out while the server was reachable.

    An unreachable server raises `Unavailable` or `CallTimeout` instead.

    Wait again, or pass a longer `timeout`.

    Attributes:
        name: Name of the recipe being waited on.
        revision: Revision that a cache did not reach in time.
        retry_after: Seconds until a rate limit has enough tokens.
    """

    __module__ = "coord.errors"

    name: str = ""
    revision: int = 0
    retry_after: float = 0.0

    retryable = True
