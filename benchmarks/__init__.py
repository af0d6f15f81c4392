"""Benchmarks that compare coord with etcd, with other clients and with other locks. See README.md.

Start with `__main__`, which lists the suites in `suites/` and runs them.

Measuring and reporting::

    measuring      alternates between the subjects of a comparison, and records failures
    results        saves the value of every round in results.json
    page, plots    the tables and the plots of docs/performance.md and README.md

What the suites run::

    programs       starts the servers
    slow_disk      delays the syncs of a server, with the library in slow_disk.c
    processes      child processes that exchange messages with a suite
    rivals         the locks under comparison
    applications   discovery, configuration and an election, with coord and with kazoo
    etcd_clients   the etcd clients under comparison
    streams        a gRPC stream that sends and receives in batches
    floor          coord's transport with no server behind it
    sampler        coord's server with a sampling profiler

Separate programs::

    console        times the pages of the console on a large store
    etcd_queue     runs a steady stream of jobs on etcd
"""
