"""The matrix: every recipe x {blocking, asyncio} x {bundled, etcd} x {situations}.

    nox -s "e2e(matrix)"                               # all of it, with a table at the end
    pytest tests/e2e/matrix --recipes=lock --servers=bundled

Each recipe has one scenario for its blocking and asyncio classes. The clients run in child processes, so that they can
be killed or interrupted. The server may also be killed and restarted.

    scenario     the base classes, with one method for each situation
    scenarios/   one module for each recipe: the programs of the children, and what the test does with them
    child        runs a program in a child process, and connects it to the test
"""
