"""The matrix: every recipe x {blocking, asyncio} x {bundled, etcd} x {what may happen}.

    make matrix                                        # all of it, with a table at the end
    pytest tests/e2e/matrix --recipes=lock --servers=bundled

A recipe's story is written once for the blocking and asyncio classes (story.py). Its actors are processes,
since what may happen is that one of them is killed or interrupted, or that the server is killed and started again.
"""
