"""A lock that two or three processes want, on both servers.

With many contenders, each waits so long that a delay at the start of a wait does not show. With few, it idles the lock.
"""

from contextlib import ExitStack
from functools import partial

from benchmarks.measuring import Figure, Run, Sample
from benchmarks.rivals import RIVALS
from benchmarks.suites.locks import HANDOVER, LONGEST_WAIT, summarize, take_turns

RATE = Figure("acquisitions", "per second", higher_is_better=True)

LOCKS = ("coord", "coord on etcd")
CONTENDERS = (2, 3)


def measure(run: Run) -> None:
    with ExitStack() as stack:
        subjects = {}
        for name in LOCKS:
            with run.attempt(f"starting {name}"):
                address = stack.enter_context(RIVALS[name].serve())
                run.versions |= RIVALS[name].versions()
                for contenders in CONTENDERS:
                    subjects[f"{name}, {contenders} processes"] = partial(contest, name, address, contenders)

        run.compare("few contenders", subjects, rounds=3)


def contest(name: str, address: str, contenders: int) -> Sample:
    # With a pause, so few processes would often find the lock free.
    turns = take_turns(name, address, contenders=contenders, pause=0)

    seconds = max(turn.released for turn in turns) - min(turn.requested for turn in turns)
    summary = summarize(turns)
    return {RATE: len(turns) / seconds, HANDOVER: summary[HANDOVER], LONGEST_WAIT: summary[LONGEST_WAIT]}
