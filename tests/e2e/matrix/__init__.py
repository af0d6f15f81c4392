"""The matrix: every recipe x {blocking, asyncio} x {bundled, etcd} x {situations}.

    nox -s "e2e(matrix)"                               # all of it, with a table at the end
    pytest tests/e2e/matrix --recipes=lock --servers=bundled

A recipe's story is written once for the blocking and asyncio classes (story.py). Its actors are processes, so that they
can be killed or interrupted. The server may also be killed and restarted.
"""
