"""What the rest of the server runs on. Start with `pending.py`, because most requests return a `Pending`.

Sharing the event loop::

    pending     `Pending`, a future that calls its listeners directly
    steps       long-running work as a generator that yields how much it has done
    scheduler   runs such generators within a budget per loop iteration
    timers      `Periodic`, a repeating timer without a task
    workers     threads for blocking disk I/O

Reporting::

    invariant   checks that stop the server if they fail
    logs        structured logging in etcd's format
    metrics     counters and histograms
"""
