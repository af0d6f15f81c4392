"""The settings of a server.

`config.py` has the settings and checks them. `flags.py` reads them from etcd's flags, environment variables and
configuration file, and prints the help.
"""
