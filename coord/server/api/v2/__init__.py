"""etcd's v2 API: a tree of keys over HTTP, with the behavior of etcd 3.4. Its keys are separate from v3 keys.

`router.py` authenticates and routes requests, `keys.py` serves /v2/keys, and `cluster.py` serves /v2/members,
/v2/machines and /v2/stats. The data is in `state/v2/`.
"""
