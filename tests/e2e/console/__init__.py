"""The web console, in a browser and over HTTP."""
