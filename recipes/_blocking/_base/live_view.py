"""The blocking form of `coord.recipes._live_view`, generated from it by tools/generate_blocking.py."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from contextlib import closing

from coord.program import run_blocking
from coord.recipes._live_view import C, Openable, S
from coord.waiting import Mailbox


class LiveView(Openable[C, S]):
    """A view whose changes can be iterated over."""

    @abstractmethod
    def _differences(self, before: S | None, after: S) -> list[C]:
        """The changes from one state to another; all entries if there was none before."""

    def changes(self) -> Iterator[C]:
        """Yield the existing entries, then every change.

        While the view is open, its state is never behind the changes that were yielded, and the iteration ends when the
        view is closed. Without an open view the iteration goes on until the client is closed. A slow consumer gets the
        difference since its last step, and does not see entries that came and went in between.

        Raises:
            RequestRefused: If the range may not be read.
            ClosedError: If the client was closed.
        """
        if self._following is None:
            with closing(self._follow()) as follower:
                while True:
                    for change in run_blocking(follower.next(None)):
                        yield change
        following = self._followed()
        state: S | None = None
        news = Mailbox()
        forget = following.listen(news.post)
        try:
            while not following.closed:
                following.check()
                before, state = state, following.follower.seen
                for change in self._differences(before, state):
                    yield change
                news.wait()
        finally:
            forget()
