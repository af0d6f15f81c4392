"""The foundation for recipes: the backend interface, value types, durations and validation."""
