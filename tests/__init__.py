"""The tests. A plain ``pytest`` runs all folders except `e2e`; docs/contributing/index.md has the other commands.

These mirror the product and need only Python. They use sockets and the clock only where those are the subject::

    recipes         results, errors and request counts of each recipe, mostly on a backend without a network
    backend         lease renewal and the cleanup of keys
    client          connections, retries, HTTP/2 and the watch stream
    server          the server; `raft/spec` has a test for each rule of the Raft paper and thesis
    cli             the `coord` command
    integrations    each integration inside one process; needs its framework
    core, system, wire, benchmarks      the package of the same name

These check the whole, and the repository::

    conformance     the wire protocol, the client, the recipes and the command on real servers: the bundled one, and
                    with ``--servers=etcd`` also etcd, which needs Go. They may wait for a condition, but never sleep.
    simulation      invariants of recipes, Raft and whole members under seeded faults, on a virtual clock and network
    style           rules for the source, the public API and the documents
    typing          files that mypy must accept or reject

The tests in `e2e` start child processes, may sleep, and need the packages of ``nox -s setup``::

    client, server, cli     killed, forked and suspended processes, damaged files and full disks
    matrix          every recipe, blocking and asyncio, under each kind of failure
    shutdown        how workers, leaders and periodic jobs end: generated combinations, and ordinary programs
    load            large requests, many clients and long runs
    console         the web console; needs Chromium
    integrations    each integration in a running application; some need PostgreSQL, MariaDB, nginx or Prometheus
    installations   the built packages, the tutorial and each extra alone; needs a package index
    portable        what must also work on Windows and macOS
    docs            the examples in the documentation, and the site, which needs the output of ``nox -s docs``

`support` and `e2e/support` have the helpers that several folders share, `conftest.py` has the fixtures that start
servers, and `etcd` has the Go modules that pin etcd's releases.

Test each behavior in one place. A new test belongs in the first of these that fits:

1. It needs a process that is killed, forked or suspended: `e2e`.
2. It depends on the order of events or on faults at any step: `simulation`.
3. A client can observe it on any server: `conformance`, which also checks the test against etcd.
4. Otherwise, the folder that mirrors the code.

A test module never imports from another. A helper that several of them use goes into a plain module next to them.
"""
