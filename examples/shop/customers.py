"""Simulated customers that place an order every few seconds, so that the console has something to show."""

import itertools
import random
import time

import coord

coord.exit_on_sigterm()
coord.config("/shop/", author="customers.py").update_stored({"discount": "0"})
for item in itertools.cycle(["apples", "pears", "plums"]):
    coord.queue("orders").put(f"{coord.counter('orders').add()} {item} 100")
    time.sleep(random.uniform(1, 4))
