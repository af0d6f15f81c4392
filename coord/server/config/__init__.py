"""Server configuration.

`server_config.py` defines and validates the settings. `flags.py`, `environment.py` and `file.py` read them from etcd's
flags, environment variables and configuration file, as specified in `flag_table.py`.
"""
