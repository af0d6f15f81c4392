"""The replicated state machine: the same log gives the same state on every member.

`apply.py` applies the commands of the log one after the other. Nothing here reads the clock, a random number or the
network: what differs between members, such as the time, is in the log entry. `txn.py` carries out transactions,
`ranges.py` reads, `lessor.py` knows the leases, `members.py` the membership, `auth.py` the users and what they may do.
"""
