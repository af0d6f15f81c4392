"""Acquiring, holding and handing over keys: what locks, elections and jobs have in common.

Start with `wait_queue.py`, the algorithm of locks and elections. The lease of an owned key is renewed at half its TTL
by `coord/_backend/renewal.py`.

Acquiring::

    wait_queue     contenders queue by create revision, and each watches the key ahead of its own
    contended      the base classes of these recipes: their name, their options and the ``with`` block
    owner          the description of its process that a contender stores in its key

Owning::

    hold           the keys that one acquisition owns, and whether they are lost
    guard          the application's handle on a hold, with a table of its states
    guard_tables   finds the guard to release, if threads, tasks or generators share one recipe object
    loss_notice    tells an asyncio block of a loss, until it has heard
    functions      when a function may start under a guard
    pins           keeps a guard's keys until the functions that run under it have returned
    kept_locks     keeps a view's lock until Django has committed and rendered
    fencing        transactions that commit only while their sender owns the key
    handover       passes a lock to another process
"""
