"""A deterministic simulator of complete members: ``python -m tests.simulation.members --schedules 2000``.

Each member is an unmodified `Server` with its Raft node, log, LMDB, leases, watches and HTTP/2. Only the event loop,
sockets, threads and disk syncs are replaced. A single seed determines the whole run.

A run injects network faults, slow, full and lost disks, and power failures. It also adds, moves and replaces members,
starts them from disk images, and restores or recovers the cluster. It checks that:

- The cluster serves requests again, and all members end with the same data.
- Each read sees all writes that were acknowledged before it, and watches deliver all events in order.
- No lease expires while it is being renewed, and none is renewed after it was revoked.
- No request blocks the event loop for too long, and no queue exceeds its limit.

The modules are:

- `loop`, `network`, `disk`: virtual time, connections and disks.
- `machine`: runs a server on them. `budgets` shrinks its limits and checks each turn of its loop.
- `clients` send requests over `channel`, and `history` checks the responses.
- `faults` injects failures, `membership` adds, wipes and destroys machines, and `recovery` loses the quorum.
- `times` makes the wall clocks differ and step, and checks that all members record the same times.
- `simulation` runs one schedule from start to finish, and `runner` runs many.
- `defects` reintroduces bugs into the server, to show that the simulator finds them.
"""
