"""What the public modules are made of: the recipes as functions, and imports on first use.

Read lazy.py, the only handwritten module. tools/generate writes the others.

::

    lazy            imports a public name when it is first used
    exports         where each public name is defined
    functions       `coord.lock` and the like, which use the default blocking client
    aio_functions   the same for `coord.aio`
"""
