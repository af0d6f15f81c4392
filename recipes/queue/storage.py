"""The keys of a queue, and the transactions that read its head and take jobs from it.

A job that can be taken has the key ``ready/<priority>/<revision>-<id>``. The part after ``ready/`` is its *slot*. A
transaction cannot know its own revision, so the slot contains an earlier one that the producer had seen. Jobs are taken
by their *order*: the revision that really put them, or that made them due. The order is always larger than the revision
in the slot, so the keys are only roughly sorted.

A consumer reads a page with the smallest slots. A job that the page does not show has a slot behind the last one shown,
so its order is larger than the revision in that last slot. All jobs of the page whose order is not larger than that
revision are therefore known to be the first ones. This takes a few keys, however long the queue is.

One transaction tries several of these jobs in their order, and takes the first that is still there. Otherwise consumers
with outdated pages would fail one after the other. The transaction only succeeds if no job that comes before them
appeared since the page was read: none returned to the queue, and none with a better priority was put.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import Any, Final

from coord._core.keys import prefix_end
from coord._core.model import KeyValue, RangeResult, TxnResult
from coord.ops import Attribute, Compare, Delete, Get, Op, Put, Relation, Txn, missing
from coord.recipes._base.failures import PARSE_ERRORS
from coord.recipes._base.keys import quoted
from coord.recipes._base.retry import Retrier

ROOT: Final = b"coord/queues/"

DEFAULT_PRIORITY: Final = 100
"""The priority of a job that was put without one. 0 is taken first."""
LOWEST_PRIORITY: Final = 255

GATE_OPEN: Final = b"open"
GATE_CLOSED: Final = b"closed"


class QueueKeys:
    """The keys of one queue.

    Attributes:
        queue: Name of the queue, as the user gave it.
        jobs: ``jobs/<id>`` has the content of each job until it is done or discarded.
        ready: ``ready/<slot>`` for each job that can be taken.
        delayed: ``later/<due>-<id>`` for each job that is not due yet.
        dead: ``dead/<id>`` for each job that was taken too often.
        taken_jobs: ``taken/job/<id>`` for each job that a consumer has. Without a lease, so that it outlives the
            consumer.
        claims: ``taken/by/…``, the key on the consumer's lease that belongs to such a job.
        consumer_queue: Consumers that wait for a job, like the waiters of a lock.
        producer_queue: Producers that wait until the queue has room.
        put_counters: Keys in which producers count what they put.
        returned: Written whenever a job returns to the queue, so that transactions can compare its revision.
        dedup_expiries: ``fades/<until>-<key>`` for each deduplication key, to find those that have expired.
        gate: State of the gate of a gated queue.
    """

    def __init__(self, queue: str) -> None:
        # Quoted, so that "mail" and "mail/eu" are two queues and neither sees the other's jobs.
        self.root: Final = ROOT + quoted("the name of a queue", queue) + b"/"
        self.queue: Final = queue
        self.jobs: Final = self.root + b"jobs/"
        self.ready: Final = self.root + b"ready/"
        self.delayed: Final = self.root + b"later/"
        self.dead: Final = self.root + b"dead/"
        self.taken: Final = self.root + b"taken/"
        self.taken_jobs: Final = self.taken + b"job/"
        self.claims: Final = self.taken + b"by"
        self.consumer_queue: Final = self.root + b"line"
        self.producer_queue: Final = self.root + b"room"
        self.put_counters: Final = self.root + b"puts"
        self.returned: Final = self.root + b"returns"
        self.dedup_expiries: Final = self.root + b"fades/"
        self.gate: Final = self.root + b"gate"

    def job_key(self, job: str) -> bytes:
        """The content of a job."""
        return self.jobs + job.encode()

    def taken_key(self, job: str) -> bytes:
        """The entry of a job while a consumer has it."""
        return self.taken_jobs + job.encode()

    def claim_key(self, suffix: str) -> bytes:
        """The key on a consumer's lease for a job that it has."""
        return self.claims + b"/" + suffix.encode()

    def ready_key(self, entry: QueueEntry) -> bytes:
        """The entry of a job that can be taken."""
        return self.ready + entry.slot.encode()

    def priority_prefix(self, priority: int) -> bytes:
        """Prefix of the ready jobs of one priority."""
        return self.ready + b"%02x/" % priority

    def delayed_key(self, due: float, job: str) -> bytes:
        """The entry of a job that is due at an instant of the wall clock."""
        return self.delayed + b"%016x-%s" % (milliseconds(due), job.encode())

    def parse_due(self, key: bytes) -> int | None:
        """Wall clock milliseconds at which a delayed job is due; None if the key is not that of a delayed job."""
        due, dash, _ = key.removeprefix(self.delayed).partition(b"-")
        if not (key.startswith(self.delayed) and dash and len(due) == 16):
            return None
        try:
            return int(due, 16)
        except ValueError:
            return None

    def dedup_key(self, key: str) -> bytes:
        """The job that was put with a deduplication key, until that key expires."""
        return self.root + b"seen/" + quoted("a key", key)

    def dedup_expiry_key(self, until: int, key: str) -> bytes:
        """Finds a deduplication key by the time at which it expires."""
        return self.dedup_expiries + b"%016x-%s" % (until, quoted("a key", key))

    def dedup_key_of(self, expiry_key: bytes) -> bytes:
        """The deduplication key that belongs to a key of `dedup_expiries`."""
        return self.root + b"seen/" + expiry_key.removeprefix(self.dedup_expiries)[17:]

    def task_key(self, task: str) -> bytes:
        """The job that was put with this task name."""
        return self.root + b"tasks/" + quoted("the name of a task", task)

    def dead_key(self, job: str) -> bytes:
        """The entry of a job that was taken too often."""
        return self.dead + job.encode()


def milliseconds(instant: float) -> int:
    """An instant of the wall clock as it is stored: rounded up, so that no job is early."""
    return max(0, -int(-instant * 1000 // 1))


def all_of(prefix: bytes) -> tuple[bytes, bytes]:
    """First key and end of the range of keys that begin with `prefix`."""
    return prefix, prefix_end(prefix)


# --- Stored values


@dataclass(frozen=True, slots=True)
class QueueEntry:
    """The position of a job in the queue, and how often it was taken.

    Attributes:
        job: Id of the job.
        priority: From 0 (first) to 255 (last).
        slot_revision: The revision in its slot, which is smaller than `order`.
        order: The revision by which it is ordered. 0 means the create revision of its key in ``ready/``.
        due: Wall clock milliseconds until which it was delayed, 0 if it was not.
        tries: How often it was taken.
    """

    job: str
    priority: int = DEFAULT_PRIORITY
    slot_revision: int = 0
    order: int = 0
    due: int = 0
    tries: int = 0

    @property
    def slot(self) -> str:
        """The end of its key in ``ready/``."""
        return f"{self.priority:02x}/{self.slot_revision:016x}-{self.job}"

    @property
    def sort_key(self) -> tuple[int, int, int, str]:
        """Jobs are taken in ascending order of this."""
        return (self.priority, self.order, self.due, self.job)

    def encode(self, **more: Any) -> bytes:
        """The value of a job that is taken, delayed or dead; `more` are further fields."""
        fields = {"slot": self.slot, "order": self.order, "due": self.due, "tries": self.tries, **more}
        return json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()

    def encode_ready(self) -> bytes:
        """The value of a job that is ready. It is empty for a new job, whose key says everything."""
        fields = {"order": self.order, "due": self.due, "tries": self.tries}
        return json.dumps(fields, separators=(",", ":")).encode() if any(fields.values()) else b""


def parse_slot(slot: str) -> QueueEntry:
    """The job, priority and revision in a slot.

    Raises:
        ValueError: If it is not a slot.
    """
    priority, _, rest = slot.partition("/")
    revision, _, job = rest.partition("-")
    found = QueueEntry(job, int(priority, 16), int(revision, 16))
    if not job or len(priority) != 2 or len(revision) != 16 or found.slot != slot:
        raise ValueError(f"{slot!r} is not a slot")
    return found


def parse_ready(keys: QueueKeys, item: KeyValue) -> QueueEntry | None:
    """The entry at a key of ``ready/``; None if another program wrote something else there."""
    try:
        found = parse_slot(item.key.removeprefix(keys.ready).decode("ascii"))
        fields = json.loads(item.value) if item.value else {}
        order, due, tries = (int(fields.get(name, 0)) for name in ("order", "due", "tries"))
    except PARSE_ERRORS:
        return None
    return replace(found, order=order or item.create_revision, due=due, tries=tries)


def parse_entry(value: bytes) -> tuple[QueueEntry, dict[str, Any]] | None:
    """The entry of a job that is taken, delayed or dead, and all stored fields; None if the value is not an entry."""
    try:
        fields: Any = json.loads(value)
        found = parse_slot(fields["slot"])
        order, due, tries = int(fields["order"]), int(fields["due"]), int(fields["tries"])
    except PARSE_ERRORS:
        return None
    return replace(found, order=order, due=due, tries=tries), fields


@dataclass(frozen=True, slots=True)
class Content:
    """What a producer put.

    Attributes:
        value: The bytes that it gave.
        metadata: Who put the job and when (host, pid, task, since), and the key and task name that were given.
    """

    value: bytes
    metadata: dict[str, Any]

    @property
    def put_at(self) -> float:
        """When it was put, in seconds of the producer's wall clock; 0 if unknown."""
        since = self.metadata.get("since")
        return since if isinstance(since, float) else 0.0

    def encode(self) -> bytes:
        """The metadata as JSON on the first line, then the value."""
        return json.dumps(self.metadata, separators=(",", ":"), ensure_ascii=False).encode() + b"\n" + self.value


def parse_content(stored: bytes) -> Content:
    """The content of a job. What does not begin with a line of metadata is taken as the value."""
    head, newline, value = stored.partition(b"\n")
    try:
        metadata = json.loads(head)
    except PARSE_ERRORS:
        metadata = None
    if not newline or not isinstance(metadata, dict):
        return Content(stored, {})
    return Content(value, metadata)


# --- Reading the head of a queue, and taking from it


@dataclass(frozen=True, slots=True)
class ReadyJob:
    """A job that can be taken.

    Attributes:
        entry: Its position in the queue.
        create_revision: Create revision of its key in ``ready/``.
    """

    entry: QueueEntry
    create_revision: int


@dataclass(frozen=True, slots=True)
class HeadPage:
    """The head of a queue at one revision.

    Attributes:
        revision: Revision of the store at which it was read.
        first_jobs: The jobs that are known to be first, in their order.
        more: True if there are ready jobs that the page does not show.
        size: How many ready jobs the page shows.
        taken_count: How many jobs are marked as taken.
        claim_count: How many consumers' claims exist for them. Fewer than `taken_count` if a consumer died.
        first_due: Wall clock milliseconds at which the first delayed job is due; None if there is none.
        returned_revision: Revision at which a job last returned to the queue.
        gate_revision: Mod revision of the gate.
        gate_open: True if jobs may be taken.
        gate_condition_met: True if what the gate waits for is there.
    """

    revision: int
    first_jobs: tuple[ReadyJob, ...]
    more: bool
    size: int
    taken_count: int
    claim_count: int
    first_due: int | None
    returned_revision: int
    gate_revision: int = 0
    gate_open: bool = True
    gate_condition_met: bool = False

    @property
    def may_have_job(self) -> bool:
        """True if there may be a job to take without waiting for a delayed one."""
        return bool(self.first_jobs or self.more) if self.gate_open else self.gate_condition_met


@dataclass(frozen=True, slots=True)
class TakenJob:
    """A job that a transaction took.

    Attributes:
        entry: Its position in the queue, with this try counted.
        content: What was put; None if somebody deleted it by hand.
        fence: Create revision of the consumer's claim.
    """

    entry: QueueEntry
    content: Content | None
    fence: int


class QueueHead:
    """Builds the transactions that read the head of a queue and take jobs from it, and parses their results.

    Args:
        keys: Keys of the queue.
    """

    page_size = 32
    """Ready jobs that one page shows."""

    attempts = 8
    """Jobs that one transaction tries to take. Each costs four of the 128 operations that a transaction may have."""

    batch_size = 16
    """Delayed jobs that one transaction makes ready.

    Half a page: jobs that were moved together have the same order, and are known to be first only once the page shows a
    job of the next batch.
    """

    def __init__(self, keys: QueueKeys) -> None:
        self.keys: Final = keys
        self.watched_keys: tuple[bytes, ...] = ()  # keys other than jobs that decide whether a job may be taken

    def conditions(self) -> tuple[Compare, ...]:
        """What must be true for any job to be taken."""
        return ()

    def open_gate_txn(self, page: HeadPage) -> Txn:
        """Opens the gate, and reads the head again. Without a gate it only reads."""
        return Txn(then=self.read_ops())

    def read_ops(self, limit: int = 0) -> tuple[Op, ...]:
        """The operations that read a page. They must be the last ones of a transaction, for `parse_page`."""
        keys = self.keys
        return (
            Get(*all_of(keys.ready), limit=limit or self.page_size),
            Get(*all_of(keys.taken_jobs), count_only=True),
            Get(*all_of(keys.claims + b"/"), count_only=True),
            Get(*all_of(keys.delayed), limit=1, keys_only=True),
            Get(keys.returned, keys_only=True),
        )

    def parse_page(self, result: TxnResult) -> HeadPage:
        """The page in the result of a transaction that ended with `read_ops`."""
        ready, taken, claims, delayed, returned = (
            result.range(position) for position in range(len(result.results) - 5, len(result.results))
        )
        return HeadPage(
            revision=result.header.revision,
            first_jobs=_first_jobs(self.keys, ready),
            more=ready.more,
            size=len(ready.items),
            taken_count=taken.count,
            claim_count=claims.count,
            first_due=None if delayed.first is None else self.keys.parse_due(delayed.first.key),
            returned_revision=0 if returned.first is None else returned.first.mod_revision,
        )

    async def read(self, retrier: Retrier) -> HeadPage:
        """Read as many jobs as are needed to know the first one.

        Raises:
            CallTimeout, LeaseLost, RequestRefused, HistoryLost, ClosedError.
        """
        limit = 0
        while True:
            page = self.parse_page(await retrier.txn(Txn(then=self.read_ops(limit))))
            if page.first_jobs or not page.more:
                return page
            limit = 4 * page.size

    def take_txn(self, claim: bytes, lease: int, page: HeadPage) -> Txn:
        """The transaction that takes the first job of a page that is still there, and creates the key `claim` for it.

        It may be sent again: if the claim exists it does nothing and returns the claim.
        """
        keys, tried = self.keys, page.first_jobs[: self.attempts]
        compares = [
            missing(claim),
            Compare(keys.returned, Attribute.MOD, Relation.EQUAL, page.returned_revision),
            *self.conditions(),
        ]
        better_end = keys.priority_prefix(tried[-1].entry.priority)
        if better_end > keys.priority_prefix(0):
            # No job with a better priority was put since the page was read.
            compares.append(Compare(keys.ready, Attribute.CREATE, Relation.LESS, page.revision + 1, better_end))
        nested: tuple[Op, ...] = ()
        for job in reversed(tried):
            nested = (_take_one(keys, claim, lease, job, nested),)
        return Txn(tuple(compares), (*nested, *self.read_ops()), (Get(claim), *self.read_ops()))

    def parse_taken(self, page: HeadPage, result: TxnResult) -> TakenJob | None:
        """The job that `take_txn` took from this page; None if all that it tried were gone.

        Raises:
            TypeError: If the result is not that of a `take_txn`.
        """
        results = result.results
        for job in page.first_jobs[: self.attempts]:
            nested = results[0]
            if not isinstance(nested, TxnResult):
                raise TypeError(f"the nested transaction was answered with a {type(nested).__name__}")
            if nested.succeeded:
                found = nested.range(3).first
                content = None if found is None else parse_content(found.value)
                return TakenJob(_count_try(job.entry), content, result.header.revision)
            results = nested.results
        return None


@dataclass(frozen=True, slots=True)
class GateCondition:
    """What opens the gate of a queue by itself. Without both it opens only when it is told to.

    Attributes:
        count: How many jobs must be ready; None if the number does not matter.
        task: Name of the task that must have been put; None if no task is needed.
    """

    count: int | None = None
    task: str | None = None


class GatedQueueHead(QueueHead):
    """The head of a queue whose jobs can only be taken while its gate is open.

    Args:
        keys: Keys of the queue.
        condition: What the gate waits for.
    """

    def __init__(self, keys: QueueKeys, condition: GateCondition) -> None:
        super().__init__(keys)
        self._condition = condition
        self._task_key = keys.task_key(condition.task) if condition.task is not None else keys.gate
        self.watched_keys = tuple(dict.fromkeys((keys.gate, self._task_key)))

    def read_ops(self, limit: int = 0) -> tuple[Op, ...]:
        """See `QueueHead.read_ops`."""
        return (Get(self.keys.gate), Get(self._task_key, keys_only=True), *super().read_ops(limit))

    def parse_page(self, result: TxnResult) -> HeadPage:
        """See `QueueHead.parse_page`."""
        page = super().parse_page(result)
        start = len(result.results) - 7
        gate, task, ready = (result.range(start + position) for position in range(3))
        condition = self._condition
        return replace(
            page,
            gate_revision=0 if gate.first is None else gate.first.mod_revision,
            gate_open=gate.first is not None and gate.first.value == GATE_OPEN,
            gate_condition_met=(condition.count is not None and ready.count >= condition.count)
            or (condition.task is not None and task.first is not None),
        )

    def conditions(self) -> tuple[Compare, ...]:
        """See `QueueHead.conditions`."""
        return (Compare(self.keys.gate, Attribute.VALUE, Relation.EQUAL, GATE_OPEN),)

    def open_gate_txn(self, page: HeadPage) -> Txn:
        """Opens the gate unless somebody opened or closed it since the page was read, and reads the head again."""
        unchanged = Compare(self.keys.gate, Attribute.MOD, Relation.EQUAL, page.gate_revision)
        return Txn((unchanged,), (Put(self.keys.gate, GATE_OPEN), *self.read_ops()), self.read_ops())


def _first_jobs(keys: QueueKeys, ready: RangeResult) -> tuple[ReadyJob, ...]:
    """The jobs that come before all that were not read, in their order. The module docstring explains why."""
    jobs = [
        ReadyJob(entry, item.create_revision) for item in ready.items if (entry := parse_ready(keys, item)) is not None
    ]
    if ready.more:
        if not jobs:
            return ()
        last = jobs[-1].entry
        jobs = [
            job
            for job in jobs
            if job.entry.priority < last.priority
            or (job.entry.priority == last.priority and job.entry.order <= last.slot_revision)
        ]
    return tuple(sorted(jobs, key=lambda job: job.entry.sort_key))


def _take_one(keys: QueueKeys, claim: bytes, lease: int, job: ReadyJob, otherwise: tuple[Op, ...]) -> Txn:
    """Takes one job if it is still there, and does `otherwise` if it is not."""
    entry = job.entry
    ready = keys.ready_key(entry)
    claim_suffix = claim.rsplit(b"/", 1)[1].decode()
    then = (
        Delete(ready),
        Put(keys.taken_key(entry.job), _count_try(entry).encode(by=claim_suffix)),
        Put(claim, entry.job.encode(), lease),
        Get(keys.job_key(entry.job)),
    )
    return Txn((Compare(ready, Attribute.CREATE, Relation.EQUAL, job.create_revision),), then, otherwise)


def _count_try(entry: QueueEntry) -> QueueEntry:
    return replace(entry, tries=entry.tries + 1)
