"""Decides whether a change may be stored. Read checklist.py first.

::

    checklist        which checks apply to which kind of write
    neighbors        an update that would reset other fields
    copied_secrets   an update that would store a secret from a file or the environment, or mask one
    copied_settings  an update that would store other text from there along with a change
    provenance       traces a value back to its source, for these two checks
    raw_values       a raw value that a published schema rejects
    sections         a change that leaves out a required field, or cannot follow the rule for merging
"""
