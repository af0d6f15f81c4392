"""Geometry of the charts. The templates draw them as SVG."""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from coord.console.formatting import who
from coord.types import Contender, LockState

NODE_WIDTH: Final = 210
NODE_HEIGHT: Final = 46
_COLUMN: Final = NODE_WIDTH + 150
_ROW: Final = NODE_HEIGHT + 16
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
    """Lay out samples, oldest first, on axes that end in round numbers."""
    now = time.time()
    top = _round_up(max((each.value for each in samples), default=0))
    age = now - samples[0].time if samples else 0
    seconds = 30 if age <= 30 else max(120, 60 * math.ceil(age / 60))
    points = [(100 - 100 * (now - each.time) / seconds, 30 - 30 * each.value / top) for each in samples]
    return LineChart(" ".join(f"{x:.1f},{y:.1f}" for x, y in points), top, seconds)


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


def wait_diagram(locks: Iterable[LockState], deadlocked: Collection[bytes]) -> WaitDiagram:
    """Lay out the first contended locks. `deadlocked` has the keys of the waiters that are part of a cycle."""
    nodes: dict[str, Node] = {}
    arrows: list[tuple[str, str, str, bool]] = []

    def add(each: Contender) -> str:
        name = str(each.owner) if each.owner.host else f"{each.lease:x}"
        node = nodes.setdefault(name, Node(who(each), each.owner.task or f"lease {each.lease:x}"))
        node.deadlocked |= each.key in deadlocked
        return name

    for lock in [lock for lock in locks if not lock.contenders[-1].holds][:_MAX_LOCKS]:
        waiters = sorted((each for each in lock.contenders if not each.holds), key=lambda w: w.key not in deadlocked)
        sources = [(add(each), each.key in deadlocked) for each in waiters[:_MAX_CONTENDERS]]
        if more := waiters[_MAX_CONTENDERS:]:
            nodes[name := f"more {len(nodes)}"] = Node(f"{len(more):,} more", "waiting")
            sources.append((name, False))
        for holder in map(add, lock.holders[:_MAX_CONTENDERS]):
            arrows += ((source, holder, lock.name, stuck) for source, stuck in sources)
    width, height = _lay_out(nodes, [(source, target) for source, target, _, _ in arrows])
    edges = [_edge(nodes[source], nodes[target], name, stuck) for source, target, name, stuck in arrows]
    return WaitDiagram(list(nodes.values()), edges, width, height)


def _lay_out(nodes: dict[str, Node], arrows: Sequence[tuple[str, str]]) -> tuple[int, int]:
    """Position each tree of waiters below the previous one, and return the total size."""
    waiters: dict[str, list[str]] = defaultdict(list)
    for source, target in arrows:
        waiters[target].append(source)
    waiting = {source for source, _ in arrows}
    depths: dict[str, int] = {}
    top = 8
    for root in sorted(nodes, key=lambda name: (not nodes[name].deadlocked, name in waiting)):
        if root in depths:
            continue
        depths[root], rows, tree = 0, Counter[int](), [root]
        for name in tree:
            nodes[name].y = top + rows[depths[name]] * _ROW
            rows[depths[name]] += 1
            for waiter in sorted(waiters[name], key=lambda name: not nodes[name].deadlocked):
                if waiter not in depths:
                    depths[waiter] = depths[name] + 1
                    tree.append(waiter)
        if nodes[root].deadlocked:  # room for the arrow that closes the cycle
            for name in tree:
                nodes[name].y += 44
            top += 44
        top += max(rows.values()) * _ROW + 8
    deepest = max(depths.values(), default=0)
    for name, depth in depths.items():
        nodes[name].x = 2 + (deepest - depth) * _COLUMN
    return deepest * _COLUMN + NODE_WIDTH + 4, top - 16


def _edge(source: Node, target: Node, lock: str, deadlocked: bool) -> Edge:
    if source.x < target.x:
        x1, y1, x2, y2 = source.x + NODE_WIDTH, source.y + NODE_HEIGHT / 2, target.x - 2, target.y + NODE_HEIGHT / 2
        path = f"M{x1},{y1} H{x2 - 50} C{x2 - 20},{y1} {x2 - 40},{y2} {x2 - 8},{y2} H{x2}"
        return Edge(lock, deadlocked, path, x1 + 62, y1 - 7)
    x1, y1, x2, y2 = source.x + NODE_WIDTH * 2 // 3, source.y, target.x + NODE_WIDTH // 3, target.y - 2
    top = min(y1, y2) - 26
    path = f"M{x1},{y1} V{top + 10} q0,-10 -10,-10 H{x2 + 10} q-10,0 -10,10 V{y2}"
    return Edge(lock, deadlocked, path, (x1 + x2) / 2, top - 7)
