"""Tools for operators: ``client.inventory()``, and the checks of ``client.doctor()``.

Start with `doctor`, which reads the state of the cluster and passes it to the checks.

::

    doctor           one run of all checks
    cluster_checks   checks of versions, quotas, the quorum, hashes, alarms and certificates
    recipe_checks    checks of locks, queues, periodic jobs, services and configurations
    process_checks   the problems that running processes report
    findings         `Finding`, the result of a check

    inventory        finds the objects of all recipes in a store
    namespaces       finds the namespaces in which other clients use recipes
"""
