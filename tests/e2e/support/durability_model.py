"""A model of the steps that a writer performs in the durability test, and of the resulting keys.

A writer's steps are proposed, and therefore applied, in order. After any crash, its keys must match some prefix of its
steps that includes all acknowledged ones. Every step writes its own number, so the length of the prefix can be read
from the keys.
"""

from typing import Any

from coord._wire.rpc_pb2 import DeleteRangeRequest, PutRequest, RequestOp, TxnRequest

KINDS = 6
LARGE_EVERY = 29
LARGE = 12_000
LEASE = 77
"""The lease that every writer's "single" key is attached to."""


def value_of(step: int) -> bytes:
    """Return the value that `step` writes: its number, occasionally with a lot of padding."""
    text = b"%d:" % step
    return text + b"x" * LARGE if step % LARGE_EVERY == 0 else text


def step_of(value: bytes) -> int:
    """Return the step that wrote `value`, or -1 if there is none."""
    head = value.partition(b":")[0]
    step = int(head) if head.isdigit() else -1
    return step if step > 0 and value == value_of(step) else -1


def request(writer: int, step: int) -> dict[str, Any]:
    """Return the proposal of one step. `Writer._do` has the effect of each kind."""
    value = value_of(step)
    kind = step % KINDS
    if kind == 0:
        return {"txn": TxnRequest(success=[_put(writer, name, value) for name in (b"a", b"b", b"c")])}
    if kind == 1:
        return {"put": PutRequest(key=_key(writer, b"single"), value=value, lease=LEASE)}
    if kind == 2:
        gone = _delete(writer, b"moving/%d" % (step - KINDS))
        return {"txn": TxnRequest(success=[_put(writer, b"moving/%d" % step, value), gone])}
    if kind == 3:
        return {"put": PutRequest(key=_key(writer, b"ring/%d" % (step // KINDS % 7)), value=value)}
    if kind == 4:
        swept = RequestOp(
            request_delete_range=DeleteRangeRequest(key=_key(writer, b"ring/"), range_end=_key(writer, b"ring0"))
        )
        return {"txn": TxnRequest(success=[swept, _put(writer, b"swept", value)])}
    return {"txn": TxnRequest(failure=[_put(writer, b"never", value)], success=[_put(writer, b"chosen", value)])}


class Writer:
    """The keys of one writer after some number of steps, with the step that wrote each."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.steps = 0
        self.keys: dict[bytes, int] = {}

    def advance(self, steps: int) -> None:
        """Apply the steps up to and including number `steps`."""
        for step in range(self.steps + 1, steps + 1):
            self._do(step)
        self.steps = steps

    def _do(self, step: int) -> None:
        keys = self.keys
        kind = step % KINDS
        if kind == 0:
            for name in (b"a", b"b", b"c"):
                keys[_key(self.number, name)] = step
        elif kind == 1:
            keys[_key(self.number, b"single")] = step
        elif kind == 2:
            keys[_key(self.number, b"moving/%d" % step)] = step
            keys.pop(_key(self.number, b"moving/%d" % (step - KINDS)), None)
        elif kind == 3:
            keys[_key(self.number, b"ring/%d" % (step // KINDS % 7))] = step
        elif kind == 4:
            for key in [key for key in keys if key.startswith(_key(self.number, b"ring/"))]:
                del keys[key]
            keys[_key(self.number, b"swept")] = step
        else:
            keys[_key(self.number, b"chosen")] = step


class Loss(AssertionError):
    """A restart lost data or applied a write partially."""


class Checker:
    """The steps acknowledged across any number of crashes."""

    def __init__(self, writers: int) -> None:
        self.writers = [Writer(number) for number in range(writers)]
        self.acknowledged = [0] * writers
        self.checked = 0

    def acknowledge(self, writer: int, step: int) -> None:
        """Record that the server acknowledged this step.

        Raises:
            Loss: If an earlier step was not acknowledged.
        """
        if step != self.acknowledged[writer] + 1:
            raise Loss(f"writer {writer}: step {step} was acknowledged after {self.acknowledged[writer]}")
        self.acknowledged[writer] = step

    def recovered(self, found: dict[bytes, int], attached: set[bytes]) -> None:
        """Check the keys `found` after a restart (key to step) and those `attached` to the lease.

        Raises:
            Loss: If they do not match the acknowledged steps plus possibly some later ones.
        """
        known = {b"w%d/" % writer.number for writer in self.writers}
        for key in found:
            if key[: key.index(b"/") + 1] not in known:
                raise Loss(f"a key of no writer: {key!r}")

        for writer in self.writers:
            self._check(writer, found)

        leased = {key for key in found if key.endswith(b"/single")}
        if attached != leased:
            raise Loss(f"the lease has {sorted(attached)}, but {sorted(leased)} exist")
        self.checked += 1

    def _check(self, writer: Writer, found: dict[bytes, int]) -> None:
        prefix = b"w%d/" % writer.number
        mine = {key: step for key, step in found.items() if key.startswith(prefix)}

        # Every step writes its number, so the highest one shows how many steps have survived.
        steps = max(mine.values(), default=0)
        reported = self.acknowledged[writer.number]
        if steps < reported:
            raise Loss(f"writer {writer.number}: step {reported} was acknowledged, but only {steps} are there")

        writer.advance(steps)
        if mine != writer.keys:
            differing = sorted(key for key in mine.keys() | writer.keys.keys() if mine.get(key) != writer.keys.get(key))
            raise Loss(f"writer {writer.number}: after step {steps} these keys are wrong: {differing}")

        self.acknowledged[writer.number] = steps


def _key(writer: int, name: bytes) -> bytes:
    return b"w%d/%b" % (writer, name)


def _put(writer: int, name: bytes, value: bytes) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=_key(writer, name), value=value))


def _delete(writer: int, name: bytes) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=_key(writer, name)))
