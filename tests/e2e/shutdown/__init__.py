"""Two tables of shutdowns, with one process for each row.

`test_combinations.py` generates the ways of running two kinds of work, and checks each against the rules of a shutdown.
`test_programs.py` stops ordinary programs, which do things that no rule foresees.

`.ci/run` runs the rows that each file lists in `QUICK`. After any change to the shutdown, run all of them, with
``nox -s "e2e(all_shutdowns)"``.
"""
