"""Simulated customers that place an order every few seconds, so that the console has something to show."""

import itertools
import random
import time

import coord

coord.exit_on_sigterm()
coord.config("/shop/", author="customers.py").update_stored({"discount": "0"})
# Workers cannot parse an item name that contains a space, so this order becomes a dead job.
for item in itertools.chain(["apples", "gift card"], itertools.cycle(["pears", "plums", "apples"])):
    coord.queue("orders").put(f"{coord.counter('orders').add()} {item} 100")
    time.sleep(random.uniform(1, 4))
