"""The child processes of `test_combinations.py`, one for each API."""
