"""Generates the blocking classes and the public functions: ``python -m tools.generate``.

Start with `__main__`, which runs the three generators in this order, and writes the files that have changed.

::

    Generators
      blocking       copies the asyncio classes without ``async`` and ``await``
      functions      turns each recipe into a function of `coord` and `coord.aio`, and a method of the clients
      exports        writes `coord.aio`, `coord.types` and the table of public names

    Helpers
      source         parses a module without importing it
      public_types   finds the types that `coord.types` must export
"""
