"""The matrix: every recipe x {blocking, asyncio} x {bundled, etcd} x {situations}.

    nox -s "e2e(faults)"                               # on the bundled server, with a table at the end
    nox -s "e2e(matrix)"                               # the same on etcd
    pytest tests/e2e/matrix --recipes=lock --servers=bundled

Each recipe has one scenario for its blocking and asyncio classes. The clients run in child processes, so that they can
be killed or interrupted. The server may also be killed and restarted.

    scenario     the base classes, with one method for each situation
    scenarios/   one module for each recipe: the programs of the children, and what the test does with them
    child        runs a program in a child process, and connects it to the test
"""
