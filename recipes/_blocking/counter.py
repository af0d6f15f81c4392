"""The blocking form of `coord.recipes.counter`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from coord.errors import OutOfBounds, UsageError
from coord.model import DEFAULT
from coord.program import run_blocking
from coord.recipes._common import ForPort, HasPrograms, Named, Timeout
from coord.recipes.counter import ChangeResult, SharedNumber, Transform, check_integer


class Counter(Named):
    """A number that processes on all machines change: ``client.counter("stock").add()``.

    Each change is made exactly once, even if answers are lost. Any number of threads or tasks may use one object.

    Args:
        name: The name of the counter.
        start: The value before the first change.
        minimum: Lower bound for changes by this object; None for no bound.
        maximum: Upper bound for changes by this object; None for no bound.

    Raises:
        UsageError: If the name is empty, a number is not whole, or `start` is out of bounds.

    Example:
        >>> import coord
        >>> with coord.connect("memory://") as client:
        ...     stock = client.counter("stock", minimum=0)
        ...     (stock.add(5), stock.subtract(), stock.get())
        (5, 4, 4)
    """

    what = "counter"

    def __init__(
        self,
        client: HasPrograms,
        name: str | bytes,
        *,
        start: int = 0,
        minimum: int | None = None,
        maximum: int | None = None,
    ) -> None:
        super().__init__(client, name)
        for number, parameter in ((minimum, "minimum"), (maximum, "maximum")):
            if number is not None:
                check_integer(number, parameter)
        self._minimum = minimum
        self._maximum = maximum
        if self._is_out_of_bounds(check_integer(start, "start")):
            raise UsageError(f"start is out of bounds: {start}")
        self._number = ForPort(client, partial(SharedNumber, name=self._key, start=start))

    def get(self, *, timeout: Timeout = DEFAULT) -> int:
        """The current value.

        Raises:
            CallTimeout, Unavailable, RequestRefused, HistoryLost, ClosedError.
        """
        return run_blocking(self._number().get(self._deadline(timeout)))

    def add(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Add `n` exactly once; returns the new value.

        Raises:
            OutOfBounds: If the result is out of bounds. The counter was not changed.
            UsageError: If `n` is not a whole number.
            CallTimeout: If the timeout passed. The counter was not changed, and will not be.
            OutcomeUnknown: If the counter may have been changed.
            RequestRefused, HistoryLost, ForkedError, ClosedError.
        """
        step = check_integer(n, "n")
        return (self._change(lambda value: value + step, timeout)).value

    def subtract(self, n: int = 1, *, timeout: Timeout = DEFAULT) -> int:
        """Subtract `n` exactly once; returns the new value.

        Raises: As `add`.
        """
        return self.add(-check_integer(n, "n"), timeout=timeout)

    def set(self, value: int, *, timeout: Timeout = DEFAULT) -> None:
        """Set the value, whatever it was before.

        Raises: As `add`.
        """
        self._change(lambda _: value, timeout)

    def compare_and_set(self, expected: int, new: int, *, timeout: Timeout = DEFAULT) -> bool:
        """Set the value to `new` if it is `expected`; otherwise returns False and changes nothing.

        Raises: As `add`.
        """
        check_integer(expected, "expected")
        check_integer(new, "new")
        return (self._change(lambda value: new if value == expected else None, timeout)).changed

    def update(self, function: Callable[[int], int], *, timeout: Timeout = DEFAULT) -> int:
        """Set the value to the result of ``function(value)``; returns the new value.

        The function is called again if others changed the counter in the meantime, so it must have no side effects. If
        it raises, the error is passed on and nothing is changed.

        Raises: As `add`.
        """
        return (self._change(function, timeout)).value

    def _change(self, transform: Transform, timeout: Timeout) -> ChangeResult:
        def bounded(value: int) -> int | None:
            wanted = transform(value)
            if wanted is not None and self._is_out_of_bounds(check_integer(wanted, "the new value")):
                raise OutOfBounds(
                    f"counter {self.name!r} is {value} and cannot be {wanted}",
                    name=self.name,
                    value=value,
                    minimum=self._minimum,
                    maximum=self._maximum,
                )
            return wanted

        return run_blocking(self._number().change(bounded, self._deadline(timeout)))

    def _is_out_of_bounds(self, value: int) -> bool:
        too_small = self._minimum is not None and value < self._minimum
        return too_small or (self._maximum is not None and value > self._maximum)
