"""The events of the history, and the records that they are derived from."""
