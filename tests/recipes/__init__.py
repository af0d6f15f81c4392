"""Tests of the recipes, in one folder or file for each package of `recipes/`.

Most run on a `Sandbox` (`tests/support/direct_backend.py`): a simulated server and clock, without threads or a network.
Its clients do nothing by themselves, so a test decides what happens and when:

    client.requests         the requests that its calls have sent
    client.failures         errors that its next requests raise
    client.while_waiting    actions to run, one at a time, whenever a call would block; `Stuck` if it never ends
    client.keep()           does the keeper's background work: renewing leases and deleting keys
    client.lose()           loses its leases, as after an outage

Helpers that several folders share:

    clients.py      clients that run background tasks never, in a thread, or on the event loop
    event_loop.py   letting the event loop run
    faults.py       lost responses and lost leases
"""
