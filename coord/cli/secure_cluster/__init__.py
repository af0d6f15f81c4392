"""The `coord cluster` command, which sets up a secure cluster.

The modules::

    cluster          coord cluster
    cluster_folder   its folder of keys and settings
    cluster_etcd     the settings and restore commands of members that run etcd
    certificates     creates and renews the keys and certificates
    shared_settings  what an added member takes over from the others
    yaml_edit        changes a member's settings, and keeps the operator's comments
    cluster_admin    the requests that it sends to the running cluster
"""
