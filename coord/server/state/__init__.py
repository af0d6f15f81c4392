"""The replicated state machine: the same log produces the same state on every member.

Start with `machine.py`, which applies the log's commands in order. Nothing here uses the clock, randomness or the
network: anything that differs between members, such as the time, comes from the log entry. `txn.py` executes
transactions, `ranges.py` reads keys, and `lessor.py`, `auth.py`, `members.py` and `alarms.py` hold the rest of the
state.
"""
