"""A deterministic simulator of complete members: ``python -m tests.simulation.members --schedules 2000``.

Each member is an unmodified `Server` with its Raft node, log, LMDB, leases, watches and HTTP/2. Only the event loop,
sockets, threads and disk syncs are replaced. A single seed determines the whole run.

- `loop`, `network`, `disk`: virtual time, connections and disks.
- `machine`: runs a server on them. `budgets` shrinks its limits and checks each turn of its loop.
- `clients` send requests over `channel`, and `history` checks the responses.
- `faults` injects failures, `membership` adds, wipes and destroys machines, and `recovery` loses the quorum.
- `times` makes the wall clocks differ and step, and checks that all members record the same times.
- `simulation` runs one schedule from start to finish, and `runner` runs many.
- `defects` reintroduces bugs into the server, to show that the simulator finds them.
"""
