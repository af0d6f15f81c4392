"""The server's runtime: the scheduler, timers, worker threads, pending results, logging and metrics."""
