"""Everything that differs between Linux, macOS and Windows.

No other package checks `sys.platform` or makes a platform-specific call; ruff's ``banned-api`` rule enforces this. This
package imports nothing else from coord, and loads psutil on first use.
"""
