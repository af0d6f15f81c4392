"""One module per section of the console, with its views and its actions.

Each module ends with `VIEWS`, which maps a path to the function that returns the variables of the template with that
name. A section that can change something also has `ACTIONS`. Read `services` first, which is a short example of both.

::

    overview   the start page, and the numbers of objects in the sidebar
    history    the list of events, and the data of a lock's timeline
    services   instances, departures and drains
    locks      holders, waiters and deadlocks, and revoking a lease
    queues     queues and periodic jobs
    config     configurations, with editing and rollback
    keys       the key tree, the revisions of a key, and recent events
    cluster    members, alarms and leases, and the view of an outage
"""
