"""The Raft consensus algorithm, implemented as a pure state machine.

The package uses no clock, disk, network, threads or built-in randomness. It takes ticks, proposals and messages as
input and returns work as `Ready` batches. `node.RaftNode` is the entry point; the other modules, from the lowest layer
up, are:

::

    consensus     entries, batches of work, and the interface that the replica uses
    log           the log: entries on disk, and entries that are still being written
    tracker       the `configuration`, its `quorum`, and the `progress` of each member
    core          the state of one member, with its `settings`, `messages` and `pending_reads`
    replication   a leader appends, sends and commits entries
    reading       linearizable reads
    roles         changes of role and term
    election      elections and leadership transfer
    membership    configuration changes
    receiving     handling of messages and ticks

`unknown_senders` filters messages from outside the configuration before they are passed to the node.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"; Ongaro's thesis; etcd-io/raft.
Behaviour matches etcd-io/raft unless a docstring says otherwise.
"""
