"""SQLAlchemy: make PostgreSQL or SQLite reject writes from a process that has lost its lock.

```python
with coord.lock("stock") as held, Session(engine) as session, session.begin():
    fence(session, held)
    session.add(Order(...))
```
"""

from __future__ import annotations

from typing import Final

import coord

try:
    from sqlalchemy import BigInteger, Column, Connection, MetaData, String, Table, text
    from sqlalchemy.orm import Session, scoped_session
except ImportError as error:
    raise ImportError("coord.integrations.sqlalchemy needs SQLAlchemy: pip install sqlalchemy") from error

fences: Final = Table(
    "coord_fences",
    MetaData(),
    Column("name", String, primary_key=True),
    Column("token", BigInteger, nullable=False),
)
"""The newest fencing token of each lock. Create it with ``fences.create(engine, checkfirst=True)`` or a migration."""

_RAISE_TOKEN = text(
    "INSERT INTO coord_fences (name, token) VALUES (:name, :token) "
    "ON CONFLICT (name) DO UPDATE SET token = excluded.token WHERE coord_fences.token <= excluded.token "
    "RETURNING token"
)


def fence(session: Session | scoped_session[Session] | Connection, held: coord.Guard | coord.aio.Guard) -> None:
    """Abort this transaction if a later owner of the lock has written. Call it at the start of each transaction.

    Transactions of other owners wait until this one ends. With an `AsyncSession` or `AsyncConnection`, use ``await
    session.run_sync(fence, held)``.

    Raises:
        LockLost: If a later owner has called `fence`. For a leader's guard, `LeadershipLost` is raised instead.
    """
    # The statement returns no row if the table already has a higher token.
    row = session.execute(_RAISE_TOKEN, {"name": held.name, "token": held.fence}).first()
    if row is None:
        message = f"the database refused a write under {held.name!r}: a later owner has already written"
        raise held.loss_type(message, name=held.name, lease=held.lease, fence=held.fence)
