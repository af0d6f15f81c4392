"""Communication between the members of a cluster.

`links.py` sends messages over `connections.py` and makes calls over `dialer.py`; `api/peer.py` receives both.
`protocol.py` and `codec.py` define what is sent. `discovery.py` finds the other founding members of a new cluster.
"""
