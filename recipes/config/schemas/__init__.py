"""Describes a model for the tools that do not have it, and reads such descriptions. Read json_schema.py first.

::

    Publishing
      json_schema    describes a model as a JSON Schema
      requirements   adds what depends on the other sources of a process
      lasting        keeps the schema, and its secret fields, for the time when no process runs

    Reading
      published      looks up a field
      types          what a field expects, and which texts it rejects
      index          which stored values are secret or harmless
      secret_fields  which fields the history omits
"""
