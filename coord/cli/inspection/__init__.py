"""The commands that read and write keys, and show what a cluster contains.

The modules::

    kv               coord get, put, del and watch
    lease            coord lease
    locks            coord locks
    history          coord history
    operations       coord list and coord doctor
    status           coord status and coord version
    ui               coord ui, which serves `coord.console`
    completion       coord completion
"""
