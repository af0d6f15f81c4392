"""A deterministic simulator of whole members: ``python -m tests.simulation.members --schedules 2000``.

Each member is an unchanged `Server` with its Raft node, log, LMDB, leases, watches and HTTP/2. Only the event loop, the
sockets, the threads and the disk's syncs are replaced. One seed decides everything.

- `loop`, `network`, `disk`: virtual time, connections and disks.
- `machine`: runs a server on them. `budgets` shrinks its limits and checks each turn of its loop.
- `clients` send requests over `channel`, and `history` judges the responses.
- `faults` go wrong meanwhile. `simulation` is one schedule from start to end.
- `defects` are put back into the server, to show that the simulator finds them.
"""
