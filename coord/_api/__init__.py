"""What the public modules are made of: the recipes as functions, and imports on first use."""
