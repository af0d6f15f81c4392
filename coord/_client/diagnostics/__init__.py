"""Tools for operators: the inventory of a cluster, and the checks of ``client.doctor()``."""
