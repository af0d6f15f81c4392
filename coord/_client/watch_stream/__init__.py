"""Watches: the public classes, the stream that they share, and its protocol."""
