"""Generated parts of the public API: the recipes as functions and methods, and the table of exports."""
