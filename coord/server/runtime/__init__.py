"""What the server runs on: its environment and its scheduler."""
