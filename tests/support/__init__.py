"""Helpers that several folders of tests share. The benchmarks use some of them too.

Start with `servers`, on which the fixtures in `tests/conftest.py` are built, and `waiting`. Helpers that only the
end-to-end tests need are mostly in `tests/e2e/support`.

Servers and other programs::

    servers              the bundled server and etcd's releases as processes, alone or as a cluster; free ports
    quick_server         starts the bundled server with less processor time
    golang               builds etcd, etcdctl and the other Go programs
    etcdctl              runs etcdctl
    cli                  runs the `coord` command in this process
    postgres             a temporary PostgreSQL server
    mysql                a temporary MariaDB or MySQL server
    shell                hides the cluster, proxy and colors of the developer's shell

Clients and stored data::

    both_apis            runs one test on the blocking and the asyncio API
    direct_backend       a backend without a network or threads, for the unit tests of recipes
    blocked_calls        a call of each kind that watches from now, and the action that ends its wait
    caller_limits        lowers the limits on a client's callers, so that a handful of them is a crowd
    raw_calls            protobuf calls that the client does not expose
    plain_http           sends an HTTP request to a server's port
    v2_client            a client of the v2 API, and random histories that compare the server with etcd 3.4
    keys                 lists the keys that a test has left
    stored_jobs          fills a store with many keys or jobs
    problems             stores the process key of a client that reports problems
    leases               revokes a lease without its holder noticing

Time::

    waiting              waits for a condition, a successful call or a thread
    timing               `TooSlow`, after which a test of real time is repeated
    repetitions          the tests that `.ci/run` leaves to the release

Faults::

    faulty_cluster       a cluster whose members are killed, stopped and frozen
    cluster_runs         the pytest plugin that runs the recipes' conformance tests on that cluster
    faulty_files         files whose calls fail, or that lose unsynced data
    relay                a gRPC relay that withholds requests and reports a change of leader
    refusals             refuses the requests of a client's recipes, while its leases and watches keep working
    shortages            makes the process run out of threads or file descriptors

Certificates::

    authority            a throwaway certificate authority
    certificate_chains   valid and invalid chains, and whether coord and etcd accept them

The contract that the blocking, asyncio and simulated backends fulfill::

    backend_contract              all scenarios, and how to run them
    backend_scenarios             reads, writes, watches and time
    backend_scenarios_ownership   sessions, tickets, declared keys and closing
    backend_benches               runs scenarios on the two real backends

Documentation::

    documents            runs the Python programs in the documentation
    tutorial             follows the tutorial, command by command
    compatibility        writes `docs/reference/compatibility.md`

Tests of the checks that other tests rely on::

    test_cluster_runs    which tests `cluster_runs` selects, and which failures it tolerates
    test_deliveries      the checks of watches and leases in `tests/e2e/load/deliveries.py`
    test_registers       the linearizability checker in `tests/e2e/support/registers.py`
    test_shell           which of the shell's variables reach the tests
"""
