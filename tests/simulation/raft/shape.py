"""Parameters of a run, which the seed determines: the group, the faults and the settings."""

import random
from dataclasses import dataclass, field
from typing import Any

TICK = 10.0
"""Virtual time between two ticks of a member whose clock does not drift."""

FAULTS = (
    "crash",
    "crash leader",
    "power loss",
    "pause",
    "pause leader",
    "split",
    "isolate",
    "isolate leader",
    "one way",
    "slow disk",
    "transfer",
    "campaign",
    "duel",
    "forget leader",
)


@dataclass(frozen=True, slots=True)
class Shape:
    """Parameters of one run. Times are virtual, probabilities are 0..1.

    Attributes:
        voters, learners: Initial numbers.
        boot_by_entries: Whether the initial membership is stored as log entries or as a snapshot.
        latency, spread: A message takes between `latency` and `latency + spread`.
        loss, twice, late: Probabilities that a message is lost, duplicated, or much delayed.
        disk, disk_spread: A sync takes between `disk` and `disk + disk_spread`.
        batching: Probability that a member waits for more input before it processes a Ready.
        takes_output_early: Whether a member takes messages and committed entries before the next Ready too.
        late_apply: Whether committed entries are applied after the sync of their Ready, or before.
        drift: Maximum relative difference between clocks.
        faults: Faults that may happen.
        fault_every, write_every, read_every, change_every, keep_every: Mean time between these events; 0 for never.
        kept: Maximum number of entries that are kept before a snapshot.
        no_snapshot: Probability that a snapshot is unavailable.
        routed: Whether members treat non-members as the server does, sending them only responses and filtering their
            messages.
        core: Raft settings of all members.
    """

    voters: int
    learners: int
    boot_by_entries: bool
    latency: float
    spread: float
    loss: float
    twice: float
    late: float
    disk: float
    disk_spread: float
    batching: float
    takes_output_early: bool
    late_apply: bool
    drift: float
    faults: tuple[str, ...]
    fault_every: float
    write_every: float
    read_every: float
    change_every: float
    keep_every: float
    kept: int
    no_snapshot: float
    core: dict[str, Any] = field(default_factory=dict)
    routed: bool = False

    @property
    def election_tick(self) -> int:
        """Ticks without a leader after which a member campaigns."""
        ticks: int = self.core["election_tick"]
        return ticks


def drawn(seed: int) -> Shape:
    """Return the parameters for `seed`. The kinds of faults vary, so that none always hides the effects of another."""
    rng = random.Random(seed)
    choice = rng.choice
    pre_vote, check_quorum = choice(((True, True),) * 5 + ((False, True), (True, False), (False, False)))
    latency, spread = choice(((1.0, 1.0), (1.0, 4.0), (2.0, 12.0)))
    disk, disk_spread = choice(((0.5, 0.5), (1.0, 5.0), (1.0, 30.0)))
    return Shape(
        voters=choice((1, 2, 3, 3, 3, 3, 4, 5, 5, 5)),
        learners=choice((0, 0, 0, 1)),
        boot_by_entries=choice((False, True)),
        latency=latency,
        spread=spread,
        loss=choice((0.0, 0.0, 0.03, 0.1, 0.25)),
        twice=choice((0.0, 0.03, 0.1)),
        late=choice((0.0, 0.01, 0.05)),
        disk=disk,
        disk_spread=disk_spread,
        batching=choice((0.0, 0.1, 0.4)),
        takes_output_early=choice((False, True)),
        late_apply=choice((False, True)),
        drift=choice((0.0, 0.2)),
        faults=tuple(name for name in FAULTS if rng.random() < 0.6),
        fault_every=choice((30.0, 60.0, 120.0, 300.0)),
        write_every=choice((4.0, 10.0, 30.0)),
        read_every=choice((6.0, 20.0, 60.0)),
        change_every=choice((0.0, 40.0, 100.0)),
        keep_every=choice((15.0, 50.0, 200.0)),
        kept=choice((0, 2, 10)),
        no_snapshot=choice((0.0, 0.3)),
        core={
            "election_tick": choice((3, 4, 6, 10)),
            "pre_vote": pre_vote,
            "check_quorum": check_quorum,
            "max_message_size": choice((1, 30, 1 << 20)),
            "max_committed_size": choice((0, 1, 30)),
            "max_uncommitted_size": choice((0, 0, 100)),
            "max_inflight_messages": choice((1, 2, 8, 256)),
            "step_down_on_removal": choice((False, True)),
        },
    )
