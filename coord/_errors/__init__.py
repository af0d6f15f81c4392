"""The parts of `coord.errors` that are apart, so that a program imports asyncio only if it needs that.

    with_asyncio   the errors that also inherit from asyncio's, which `coord.errors` imports lazily
    bases          what those share with the other errors

Their ``__module__`` is the public one, which tracebacks show and pickles contain.
"""
