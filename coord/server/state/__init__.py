"""The replicated state machine: the same log produces the same state on every member.

Start with `machine.py`, which applies the commands of the log in order. Nothing here reads a clock, a random number or
the network: whatever differs between members, such as the time, is in the log entry. `txn.py` executes transactions,
`ranges.py` reads keys, and `lessor.py`, `auth.py`, `members.py` and `alarms.py` hold the rest of the state.
"""
