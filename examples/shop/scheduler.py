"""The scheduler: restocks and reports the sales. Start as many as you like; each run happens once."""

import coord


def report() -> None:
    """Print what was sold so far."""
    packed = coord.default_client().range("packed/", prefix=True).items
    print(f"sold {len(packed)} items for {sum(int(item.text.split()[1]) for item in packed)}", flush=True)


def restock() -> None:
    """Refill the shelves, which needs the warehouse."""
    with coord.lock("warehouse"):
        print("restocked", flush=True)


coord.every("10s", name="restock").start(restock)
coord.every("5s", name="sales-report").run(report)
