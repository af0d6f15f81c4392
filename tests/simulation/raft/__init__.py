"""A simulator for Raft clusters with drifting clocks, crashing disks and an unreliable network.

The seed of a run determines its parameters (`shape`), such as the number of members, the kinds of faults and the Raft
settings, and then every delay, loss and crash. Time is virtual, so 2000 steps take a few hundredths of a second.

::

    simulation  runner   one run; many runs with ``python -m tests.simulation.raft``
    shape  events        parameters of a run; virtual time
    disk  member         one process: a RaftNode with its disk
    network              loss, delay, reordering, duplicates, and broken links
    clients  changes     writes and reads with their responses; configuration changes
    faults               crashes, power loss, pauses, slow disks, partitions, transfers and campaigns
    rules                checks after every step
    ending               the final phase: all faults are repaired, and the group must recover and remain stable
    mutants              known defects, which the simulator must find
    group_mutants        the same for membership, snapshots and reads

The disk gives the guarantees of the write-ahead log (`coord.server.storage.wal.log`): a batch is complete or missing,
and a commit index that needs no sync is written with the next batch or lost. `coord.server.raft.consensus` describes
what the core may rely on.

The rules are those of the Raft paper (election safety, log matching, leader completeness, state machine safety), and:

- Committed entries are on the disks of a quorum, and a commit index never decreases.
- A read sees everything that was committed before it, and is never served by a leader that had already been replaced.
- A leader with check-quorum does not remain leader without a quorum.
- Eventually there is a leader that serves reads and commits a write, which all members apply. Neither an isolated nor a
  removed member may depose it.
"""
