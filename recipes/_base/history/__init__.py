"""The events of the history, and the records that they are derived from.

Start with `events.py`. Each recipe's decoder is in its own `history_events.py`, and `coord._client.history` runs them.

::

    events          `HistoryEvent`, and the `Decoder` that turns changes of keys into events
    processes       reads the keys that say which process owns a lease
    actions         writes and parses the records of operators' actions, such as a pause
    action_events   the decoder of those records
"""
