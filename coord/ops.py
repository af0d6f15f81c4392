"""Operations and conditions for transactions.

```python
client.txn().when(value("stock") == "5").then(put("stock", "4")).otherwise(get("stock")).commit()
```

The functions accept str or bytes, validate their arguments and return immutable values.
"""

from coord._core.ops import (
    Attribute,
    Compare,
    Delete,
    Get,
    Op,
    Order,
    Put,
    Relation,
    Subject,
    Target,
    Txn,
    create_revision,
    delete,
    exists,
    get,
    lease_of,
    missing,
    mod_revision,
    put,
    unchanged,
    value,
    version,
)

__all__ = [
    "Attribute",
    "Compare",
    "Delete",
    "Get",
    "Op",
    "Order",
    "Put",
    "Relation",
    "Subject",
    "Target",
    "Txn",
    "create_revision",
    "delete",
    "exists",
    "get",
    "lease_of",
    "missing",
    "mod_revision",
    "put",
    "unchanged",
    "value",
    "version",
]
