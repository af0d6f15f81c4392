"""The child processes of `test_programs.py`. `parts` explains how to write one.

The test imports these modules, so a program imports its framework only when it runs.
"""
