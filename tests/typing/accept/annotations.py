"""Types that users write in annotations, for coord's return values and callback arguments."""

import coord
from coord import ConfigChange, Job, Leadership


def nightly(leader: Leadership) -> None:
    leader.put("last-run", "now")


async def nightly_too(leader: coord.aio.Leadership) -> None:
    await leader.put("last-run", "now")


def changed(change: ConfigChange[dict[str, str]]) -> None:
    print(change.new, change.fields)


def given_back(job: Job) -> None:
    print(job.text)


def program(client: coord.Client, other: coord.aio.Client) -> None:
    client.election("cron").leader_only(nightly).start()
    other.election("cron").leader_only(nightly_too).start()
    client.queue("mail", on_lost=given_back)


class Stock:
    """Stores the objects that it uses."""

    lock: coord.Lock
    jobs: coord.Queue
    election: coord.Election
    registration: coord.Registration
    orders: coord.View
    settings: coord.Config[dict[str, str]]

    def __init__(self, client: coord.Client) -> None:
        self.lock = client.lock("stock")
        self.jobs = client.queue("jobs")
        self.election = client.election("cron")
        self.registration = client.register("stock", "a:1")
        self.orders = client.discover("orders")
        self.settings = client.config("stock/", dict[str, str])


class StockOnAsyncio:
    """The asyncio equivalent, with the same names."""

    lock: coord.aio.Lock
    jobs: coord.aio.Queue
    election: coord.aio.Election
    registration: coord.aio.Registration
    orders: coord.aio.View
    settings: coord.aio.Config[dict[str, str]]

    def __init__(self, client: coord.aio.Client) -> None:
        self.lock = client.lock("stock")
        self.jobs = client.queue("jobs")
        self.election = client.election("cron")
        self.registration = client.register("stock", "a:1")
        self.orders = client.discover("orders")
        self.settings = client.config("stock/", dict[str, str])

    async def take(self) -> coord.aio.Guard:
        return await self.lock.acquire()
