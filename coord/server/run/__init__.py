"""Ways to run a server. Start with `process`, which is how ``coord server`` runs.

::

    In a process of its own
      process              logging, signals, resource limits and systemd notifications
      garbage_collection   defers that process's full garbage collections until it is idle
      local                the local server that all of a user's processes share
      proxy                the command lines of ``coord gateway`` and ``coord grpc-proxy``

    From another program
      embedded             a server in a thread, for ``memory://`` and ``embedded://PATH``
      local_cluster        starts several members as child processes, for evaluation and tests
"""
