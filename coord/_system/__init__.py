"""Everything that differs between Linux, macOS and Windows.

No other package looks at `sys.platform` or makes a call that one of these systems lacks; ruff's ``banned-api`` checks
that. This package imports nothing else of coord, and loads psutil and platformdirs on first use.
"""
