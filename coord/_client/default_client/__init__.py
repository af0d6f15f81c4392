"""The default client, which the functions of `coord` and `coord.aio` use.

Start with `blocking`. It says which client is the default, and has a table of the three ways to bind a recipe to it.

::

    blocking      the default client of `coord`; `configure`, which also applies to `coord.aio`
    aio           the default client of each event loop
    settings      the state that both share: the arguments of `configure`, the overrides, and the loops' clients
    proxy         the recipes of a client that is chosen later, for those that are created at import time
    inheritance   passes the settings on to child processes
"""
