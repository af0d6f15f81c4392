"""A worker that packs orders. If it is killed, its order is redelivered to another worker."""

import coord


def pack(job: coord.Job) -> None:
    number, item, price = job.text.split()
    job.txn().put(f"packed/{number}", f"{item} {price}").commit()  # rejected if the job was lost
    print(f"packed order {number}: {item}", flush=True)


coord.queue("orders", max_attempts=3).consume(pack).run()
