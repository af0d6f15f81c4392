"""In-memory copies of key ranges, kept current by a watch."""
