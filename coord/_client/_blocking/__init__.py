"""The blocking classes of the client, generated from the asyncio ones; see tools/generate_blocking.py."""
