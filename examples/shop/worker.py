"""A worker that packs orders. If it is killed, its order is redelivered to another worker."""

import coord

coord.exit_on_sigterm()
orders = coord.queue("orders", max_attempts=3)
while True:
    try:
        with orders.take() as job:  # acknowledged at the end of the block, requeued on error
            number, item, price = job.text.split()
            job.txn().put(f"packed/{number}", f"{item} {price}").commit()  # rejected if the job was lost
            print(f"packed order {number}: {item}", flush=True)
    except ValueError as error:
        print(f"cannot pack an order: {error}", flush=True)
