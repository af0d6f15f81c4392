"""Communication between the members of a cluster.

`links.py` sends messages through `connections.py` and makes calls through `dialer.py`; `api/peer.py` receives both.
`protocol.py` and `codec.py` define the wire format. `discovery.py` finds the other founding members of a new cluster.
"""
