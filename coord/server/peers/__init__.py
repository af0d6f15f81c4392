"""Communication between the members of a cluster.

`links.py` sends messages to each other member, `service.py` receives them, and `connections.py` has their sockets.
`joining.py` asks a running cluster before a new member starts. `discovery.py` finds the other founders of a new one.
"""
