"""How running work is stopped."""
