"""Mistakes with time limits, transactions and guards."""

import coord
from coord.ops import put, value

client = coord.connect("memory://")
client.put("key", "value", timeout=b"5")  # expect: arg-type
client.lock("stock", timeout=[5])  # expect: arg-type
client.txn().when(put("a", "1"))  # expect: arg-type
client.txn().then(value("a") == "1")  # expect: arg-type
client.election("cron").start(on_elected=len, on_ended=print)  # expect: arg-type
coord.serving("orders", wieght=2)  # expect: call-arg
client.lock("stock").acquire(blocking=False).release()  # expect: union-attr
with client.lock("stock") as held:
    held.put("a", 1)  # expect: arg-type
    held.fences  # expect: attr-defined
with client.queue("mail"):  # expect: attr-defined
    pass
try:
    client.lock("stock").acquire(timeout=1)
except coord.LockTimeout as late:
    late.nmae  # expect: attr-defined
except coord.RequestRefused as refused:
    refused.code.upper()  # expect: attr-defined


async def work() -> None:
    other = coord.aio.connect("memory://")
    other.txn().commit().succeeded  # expect: attr-defined
    async with other.lock("stock") as held:
        held.release().real  # expect: attr-defined
