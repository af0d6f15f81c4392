"""The suites. Each has a function `measure`, which records its results in a `Run`."""
