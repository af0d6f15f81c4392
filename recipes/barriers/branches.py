"""Writes that depend on the value that a key has when the server applies them.

Of many simultaneous compare-and-swaps on one count, only one succeeds, so their callers need a round trip each. A
transaction cannot compute, but it can have a branch for each count that the other callers may reach first.
"""

from __future__ import annotations

from coord.ops import Attribute, Compare, Put, Relation, Txn

type Branches = dict[bytes, tuple[Put, ...]]
"""The writes to make for each value that the key may have."""


def write_by_value(key: bytes, branches: Branches, *, not_yet_applied: Compare) -> tuple[Txn, ...]:
    """Return the operations that apply the branch for the current value of `key`, if there is such a branch.

    Args:
        key: The key whose value selects the branch.
        branches: May be empty, in which case there are no operations.
        not_yet_applied: A condition that every branch makes false. Without it, a second copy of the request would find
            the value that the first copy has written, and apply the next branch.
    """
    if not branches:
        return ()

    search = _binary_search(key, sorted(branches), branches)
    return (Txn(compares=(not_yet_applied,), then=(search,)),)


def _binary_search(key: bytes, values: list[bytes], branches: Branches) -> Txn:
    """Return nested transactions that find the value of `key` among the sorted `values`.

    etcd refuses a flat list of transactions that write the same key, and a chain would exceed its limit on operations.
    """
    if len(values) == 1:
        [value] = values
        return Txn(compares=(Compare(key, Attribute.VALUE, Relation.EQUAL, value),), then=branches[value])

    middle = len(values) // 2
    return Txn(
        compares=(Compare(key, Attribute.VALUE, Relation.LESS, values[middle]),),
        then=(_binary_search(key, values[:middle], branches),),
        otherwise=(_binary_search(key, values[middle:], branches),),
    )
