"""Simulates signal handlers that interrupt a function at every possible point.

`everywhere` yields one `Interrupt` for each instruction that runs in the given modules. A trace function calls the
handler before that instruction, as the interpreter would do after a signal.
"""

import itertools
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType, ModuleType
from typing import Any, Final

HANG_SECONDS: Final = 10.0

STEPS: Final = ("opcode", "line")
"""The trace events to count. A function that also ran without a tracer reports lines only."""

type Work = Callable[[], object]


class Interrupt:
    """Calls a handler before one instruction.

    Attributes:
        happened: Whether the handler was called. False if fewer instructions were executed.
    """

    def __init__(self, number: int, modules: tuple[ModuleType | type, ...]) -> None:
        self.happened = False
        self._number = number
        self._left = number
        self._parts = [_file_and_prefix(module) for module in modules]
        self._handler: Work = lambda: None
        self._errors: list[Exception] = []

    def during(self, work: Work, handler: Work) -> None:
        """Call `work` and interrupt it with `handler`. Re-raise errors from either, and fail on deadlock."""
        self._handler = handler
        thread = threading.Thread(target=self._run, args=(work,), daemon=True)
        thread.start()
        thread.join(HANG_SECONDS)
        assert not thread.is_alive(), f"deadlock with a handler before instruction {self._number}"
        if self._errors:
            raise self._errors[0]

    def _run(self, work: Work) -> None:
        sys.settrace(self._enter)  # for this thread only
        try:
            work()
        except Exception as error:
            self._errors.append(error)
        finally:
            sys.settrace(None)

    def _enter(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        code = frame.f_code
        if not any(code.co_filename == file and code.co_qualname.startswith(name) for file, name in self._parts):
            return None
        frame.f_trace_opcodes = True
        return self._step

    def _step(self, _frame: FrameType, event: str, _argument: Any) -> Any:
        if event in STEPS and not self.happened:
            self.happened = self._left == 0
            self._left -= 1
            if self.happened:
                self._handler()
        return self._step


def _file_and_prefix(wanted: ModuleType | type) -> tuple[str | None, str]:
    """Return the file of a module or class, and the prefix of its functions' qualified names."""
    if isinstance(wanted, ModuleType):
        return wanted.__file__, ""
    return sys.modules[wanted.__module__].__file__, f"{wanted.__qualname__}."


def everywhere(*modules: ModuleType | type) -> Iterator[Interrupt]:
    """Yield an interrupt for each instruction executed in these modules or classes, until one does not fire."""
    for number in itertools.count():
        for _ in range(2):  # Python may report a function's instructions only from its second call
            interrupt = Interrupt(number, modules)
            yield interrupt
            if interrupt.happened:
                break
        else:
            assert number, "no code of these modules was executed"
            return
