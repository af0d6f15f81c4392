"""etcd's v2 API: a tree of keys over HTTP, with the behaviour of etcd 3.4. Its keys are separate from those of v3.

::

    api       who may use the API, and which part answers
    keys      /v2/keys: from forms to commands, and from events to JSON
    cluster   /v2/members, /v2/machines and /v2/stats
    store     the replicated tree, its recent events and its watchers
    proxy     `--proxy`: a server that forwards requests to the members
"""
