"""A billing service for the staged incident. Its instances elect a leader, and take turns writing invoices."""

import logging
import random
import signal
import sys
import threading
import time

from pydantic import BaseModel, Field

import coord


class Settings(BaseModel):
    """Stricter than the settings of the web service."""

    discount: int = Field(default=0, le=50)


def lead(leader: coord.Leadership) -> None:
    """Stay the leader until the process exits."""
    leader.ended.wait()


name, address = sys.argv[1:]
logging.basicConfig(level=logging.INFO, format=f"{name} %(levelname)s %(name)s: %(message)s")
coord.exit_on_sigterm()
threading.current_thread().name = name  # shown next to the holder

with (
    coord.register("billing", address, id=name),
    coord.config("/shop/", Settings, author=name),
    coord.election("billing-leader").leader_only(lead, value=name).start(),
):
    while not coord.event("invoices-written").is_set():
        with coord.lock("invoices", label=name):
            time.sleep(random.uniform(2, 3))
        time.sleep(random.uniform(1, 2))
    signal.pause()
