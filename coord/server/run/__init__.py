"""Ways to run a server: as a process, embedded, as the shared local server, as a local cluster, or as a proxy."""
