"""The commands that use locks, elections, queues, services and configurations.

The modules::

    lock             coord lock
    unlock           coord unlock
    elect            coord elect
    queue            coord queue
    jobs             coord jobs
    drain            coord drain
    env              coord env
    render           coord render
    render_instances the instances that its templates see
    services         coord register and coord services
    health_checks    the HTTP, TCP and shell checks of coord register
    config           coord config
    config_apply     the values that it stores for a file
    config_diff      the differences that it prints
    config_files     the YAML, JSON and TOML documents that it exports
    config_input     what it reads from standard input
    config_secrets   which values it leaves out
    config_status    which processes have applied a change, and its option --wait
"""
