"""The simulator: recipes and keepers on a virtual clock, a faulty network and the server's own store.

It loses messages, and delivers requests after their sender has given up. It cancels, suspends, kills and disconnects
processes, restarts the server, discards old revisions and revokes leases. The seed also decides whether the server
delays its response to a waiter, which `turns` imitates.

Besides a scenario's own invariants, it checks that keys and leases do not pile up. A scenario's optional attribute
`load` lists callers that use the recipe continually during the faults. Each of them must succeed again soon after the
faults end.
"""
