"""Communication between the members of a cluster.

`links.py` sends messages to each other member, `service.py` receives them, and `connections.py` has their sockets.
`state_transfer.py` sends the whole state to a member that is too far behind. `joining.py` asks a running cluster before
a new member starts. `discovery.py` finds the other founders of a new cluster.
"""
