"""The Raft consensus algorithm, implemented as a pure state machine.

The package uses no clock, disk, network, threads or built-in randomness. It takes ticks, proposals and messages as
input and returns work as `Ready` batches. Start with `consensus.py`, which says what the caller must do with a batch.

The interface::

    consensus         entries, and batches of work
    node              `RaftNode`, the entry point
    settings          timeouts and limits
    messages          what the members send to each other

The algorithm, as functions that change a `Core`::

    receiving         handles messages, proposals and ticks
    election          elections and leadership transfer
    roles             changes of role and term
    replication       a leader appends, sends and commits entries
    reading           linearizable reads
    membership        configuration changes
    unknown_senders   filters messages from outside the configuration, before they are passed to the node

The state::

    core              `Core`: all the state of one member
    log               the log: entries that are on disk, and entries that are still being written
    configuration     the voters and the learners, and a change to them
    tracker           the active configuration, with each member's progress and vote
    progress          the leader's view of one follower's log, and flow control
    quorum            what a majority has reached or decided
    pending_reads     reads that wait for a majority to confirm the leader

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm"; Ongaro's thesis; etcd-io/raft.
Behaviour matches etcd-io/raft unless a docstring says otherwise.
"""
