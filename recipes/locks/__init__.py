"""Locks and semaphores.

Start with `lock.py`. The algorithm of all of them, a queue by revision order, is in
`recipes/_base/ownership/wait_queue.py`. A holder's lease is renewed at half its TTL by `coord/_backend/renewal.py`.

The kinds of locks::

    base             the methods of all kinds: acquire, release, and use as a decorator
    lock             the plain lock
    rlock            the reentrant lock
    rwlock           the read/write lock
    lock_queue       keeps a lock and a read/write lock of one name from being held together
    semaphore        the semaphore
    fail_open_semaphore   the semaphore that outlasts an outage
    permits          the rule by which a semaphore admits its contenders
    multi            several locks, acquired together
    adoption         takes over a lock that its holder has detached

Observing locks::

    contenders       the holders and waiters of one lock
    graph            who waits for whom among all locks, and their deadlocks
    history_events   the history of locks and elections
"""
