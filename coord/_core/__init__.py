"""What recipes are written against: the backend interface, values, durations and validation."""
