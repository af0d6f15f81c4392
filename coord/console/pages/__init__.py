"""One module per section of the console, with its views and its actions."""
