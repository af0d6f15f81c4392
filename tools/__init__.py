"""Development tools for coord."""
