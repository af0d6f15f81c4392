"""The replicated state machine: the same log produces the same state on every member.

Start with `machine.py`, which applies the log's commands in order and serves reads. Nothing here uses the clock,
randomness or the network: anything that differs between members, such as the time, comes from the log entry.

::

    Commands
      machine           applies each command, and builds the responses
      entry.proto       the commands that a log entry can carry (`entry_pb2` is generated from it)
      validation        checks requests before they are proposed, without reading the store
      costs             how much of the quota a write needs

    Keys, which are stored in `coord.server.mvcc`
      txn               transactions, puts, deletes, and the deletion of a revoked lease's keys
      ranges            reads: limits, filters and sort orders
      key_ranges        a union of key ranges, for permissions and for finding conflicting writes

    The rest of the state
      lessor            leases: their keys, renewal, expiry and checkpoints
      auth              users, roles, permission checks and simple tokens
      members           the cluster's members, and changes to them
      alarms            alarms, and the commands that they block
      times             when each revision was written
      v2/               the separate keyspace of the v2 API

    Detecting corruption
      hash_comparison   decides from the members' hashes which of them have diverged
"""
