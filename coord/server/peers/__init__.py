"""Communication between the members of a cluster.

Start with `links`, through which a member sends everything. `coord.server.api.peer` is the receiving side.

::

    Sending and receiving
      links         `Peers`: this member's connections to all others
      connections   one-way connections that carry Raft messages, with pings and reconnection
      dialer        gRPC channels for the other calls, such as fetching a snapshot
      senders       who is connected to this member, and where to reply if the membership has no working address

    Wire format
      protocol      the methods that members call on each other, and the handshake
      codec         encodes Raft messages
      peer.proto    the messages, from which `peer_pb2` is generated

    Finding and identifying members
      discovery     finds the founders of a new cluster through DNS or a discovery service
      identity      member and cluster IDs
"""
