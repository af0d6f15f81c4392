"""Geometry of the charts. The templates draw them as SVG."""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from coord.console.formatting import host_and_pid, who
from coord.types import Contender, LockState, ProcessInfo

NODE_WIDTH: Final = 210
NODE_HEIGHT: Final = 46
_COLUMN: Final = NODE_WIDTH + 260
_ROW_GAP: Final = 16
_ROW: Final = NODE_HEIGHT + _ROW_GAP
_TREE_GAP: Final = 8  # above and below each tree of waiters
_MARGIN: Final = 2  # to the left and right of the diagram
_CYCLE_ROOM: Final = 44  # above a deadlock, for the arrow that closes the cycle
_MAX_LOCKS: Final = 12
_MAX_CONTENDERS: Final = 4


class Sample(NamedTuple):
    """A value that was measured at a Unix time."""

    time: float
    value: float


@dataclass(frozen=True, slots=True)
class LineChart:
    """A line in a box of 100 by 30. The vertical axis goes from 0 to `top`, and the horizontal one spans `seconds`."""

    points: str
    top: int
    seconds: int


def line_chart(samples: Sequence[Sample]) -> LineChart:
    """Lay out samples, oldest first, in the 100 by 30 box of a `LineChart`, on axes that end in round numbers."""
    now = time.time()
    top = _round_up(max((sample.value for sample in samples), default=0))

    age = now - samples[0].time if samples else 0
    seconds = 30  # the shortest time axis
    if age > seconds:
        seconds = max(120, 60 * math.ceil(age / 60))  # whole minutes, at least two

    # The present is at the right edge. In SVG, y grows downwards.
    points = []
    for sample in samples:
        x = 100 - 100 * (now - sample.time) / seconds
        y = 30 - 30 * sample.value / top
        points.append(f"{x:.1f},{y:.1f}")
    return LineChart(points=" ".join(points), top=top, seconds=seconds)


def _round_up(value: float) -> int:
    """Return the first of 1, 2, 5, 10, 20 and so on that is at least `value`."""
    steps: Iterable[int] = (digit * 10**exponent for exponent in itertools.count() for digit in (1, 2, 5))
    return next(step for step in steps if step >= value)


@dataclass(slots=True)
class Node:
    """A thread or task in the wait graph, or a summary of further waiters."""

    title: str
    detail: str
    deadlocked: bool = False
    x: int = 0
    y: int = 0


@dataclass(frozen=True, slots=True)
class Edge:
    """An arrow from a waiter to a holder."""

    lock: str
    deadlocked: bool
    path: str
    label_x: float
    label_y: float


@dataclass(frozen=True, slots=True)
class WaitDiagram:
    """The wait graph, with waiters to the left of the holders that block them."""

    nodes: list[Node]
    edges: list[Edge]
    width: int
    height: int


class _Arrow(NamedTuple):
    """An edge before the layout. `source` and `target` are the names of the waiter's and the holder's nodes."""

    source: str
    target: str
    lock: str
    deadlocked: bool


def wait_diagram(
    locks: Iterable[LockState], deadlocked: Collection[bytes], processes: Mapping[int, ProcessInfo]
) -> WaitDiagram:
    """Lay out the first contended locks. `deadlocked` has the keys of the waiters that are part of a cycle."""
    nodes: dict[str, Node] = {}
    arrows: list[_Arrow] = []

    def add(contender: Contender) -> str:
        """Create the node of a contender's owner, unless it exists, and return its name."""
        owner = contender.owner
        if owner.host:
            name = f"{owner} {owner.scope}"  # two containers can have the same host name and PID
        elif owner.raw:
            name = contender.key.hex()  # nothing shows which candidates with values of their own share a thread
        else:
            name = f"{contender.lease:x}"

        process = processes.get(contender.lease)
        detail = owner.task or (host_and_pid(process) if process else f"lease {contender.lease:x}")
        node = nodes.setdefault(name, Node(title=who(contender), detail=detail))
        node.deadlocked |= contender.key in deadlocked
        return name

    # Holders come first, so a lock has waiters unless its last contender holds it.
    contended = [lock for lock in locks if not lock.contenders[-1].holds]
    for lock in contended[:_MAX_LOCKS]:
        # Only the first waiters get a node of their own, so the deadlocked ones come first.
        waiters = [contender for contender in lock.contenders if not contender.holds]
        waiters.sort(key=lambda waiter: waiter.key not in deadlocked)
        sources = [(add(waiter), waiter.key in deadlocked) for waiter in waiters[:_MAX_CONTENDERS]]
        if more := waiters[_MAX_CONTENDERS:]:
            summary = f"more {len(nodes)}"  # the number only makes the node's name unique
            nodes[summary] = Node(title=f"{len(more):,} more", detail="waiting")
            sources.append((summary, False))

        for holder in lock.holders[:_MAX_CONTENDERS]:
            target = add(holder)
            arrows += (_Arrow(source, target, lock=lock.name, deadlocked=stuck) for source, stuck in sources)

    width, height = _lay_out(nodes, arrows)
    edges = [_edge(nodes[arrow.source], nodes[arrow.target], arrow.lock, arrow.deadlocked) for arrow in arrows]
    return WaitDiagram(nodes=list(nodes.values()), edges=edges, width=width, height=height)


def _lay_out(nodes: dict[str, Node], arrows: Sequence[_Arrow]) -> tuple[int, int]:
    """Position each tree of waiters below the previous one, and return the total size."""
    waiters: dict[str, list[str]] = defaultdict(list)
    for arrow in arrows:
        waiters[arrow.target].append(arrow.source)
    waiting = {arrow.source for arrow in arrows}

    # Deadlocks come first. Any other tree begins at a holder that waits for nothing.
    roots = sorted(nodes, key=lambda name: (not nodes[name].deadlocked, name in waiting))
    depths: dict[str, int] = {}
    top = _TREE_GAP
    for root in roots:
        if root in depths:
            continue

        # Walk the tree breadth first: the list grows during the loop. Each depth is a column.
        depths[root] = 0
        rows: Counter[int] = Counter()  # the number of nodes at each depth
        tree = [root]
        for name in tree:
            nodes[name].y = top + rows[depths[name]] * _ROW
            rows[depths[name]] += 1
            for waiter in sorted(waiters[name], key=lambda name: not nodes[name].deadlocked):
                if waiter not in depths:
                    depths[waiter] = depths[name] + 1
                    tree.append(waiter)

        if nodes[root].deadlocked:
            for name in tree:
                nodes[name].y += _CYCLE_ROOM
            top += _CYCLE_ROOM
        top += max(rows.values()) * _ROW + _TREE_GAP

    # The roots are in the rightmost column.
    deepest = max(depths.values(), default=0)
    for name, depth in depths.items():
        nodes[name].x = _MARGIN + (deepest - depth) * _COLUMN

    width = deepest * _COLUMN + NODE_WIDTH + 2 * _MARGIN
    height = top - _ROW_GAP  # no row follows the last one
    return width, height


def _edge(source: Node, target: Node, lock: str, deadlocked: bool) -> Edge:
    """Return the arrow from a waiter to a holder, as an SVG path."""
    if source.x < target.x:
        # From the right side of the waiter, horizontally (H) and through a curve (C), to the left side of the holder.
        x1 = source.x + NODE_WIDTH
        y1 = source.y + NODE_HEIGHT / 2
        x2 = target.x - 2
        y2 = target.y + NODE_HEIGHT / 2
        path = f"M{x1},{y1} H{x2 - 50} C{x2 - 20},{y1} {x2 - 40},{y2} {x2 - 8},{y2} H{x2}"
        return Edge(lock=lock, deadlocked=deadlocked, path=path, label_x=x1 + 118, label_y=y1 - 7)

    # An arrow that leads back, such as the one that closes a cycle, runs above both nodes: up (V), across (H)
    # and down, with rounded corners (q).
    x1 = source.x + NODE_WIDTH * 2 // 3
    y1 = source.y
    x2 = target.x + NODE_WIDTH // 3
    y2 = target.y - 2
    top = min(y1, y2) - 26
    path = f"M{x1},{y1} V{top + 10} q0,-10 -10,-10 H{x2 + 10} q-10,0 -10,10 V{y2}"
    return Edge(lock=lock, deadlocked=deadlocked, path=path, label_x=(x1 + x2) / 2, label_y=top - 7)
