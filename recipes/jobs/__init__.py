"""Jobs that run once, exclusively, periodically or in shards."""
