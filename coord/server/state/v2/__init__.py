"""The replicated store behind the v2 API, which `coord.server.api.v2` serves.

Start with `store.py`, the tree of directories and keys and the commands that change it. `history.py` keeps the recent
events and notifies watchers, and `nodes.py` has the functions on paths and the API's errors.
"""
