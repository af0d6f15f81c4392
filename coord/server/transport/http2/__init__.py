"""The server's side of HTTP/2. Start with `connection.py`."""
