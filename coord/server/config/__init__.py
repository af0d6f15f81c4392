"""Server configuration.

`server_config.py` holds and validates them. `flags.py`, `environment.py` and `file.py` read them from etcd's flags,
environment variables and configuration file, as `flag_table.py` defines them.
"""
