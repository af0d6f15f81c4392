"""Programs for developing coord."""
