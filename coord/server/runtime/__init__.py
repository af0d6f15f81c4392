"""What the rest of the server runs on: the scheduler, timers, worker threads, pending results, logs and metrics."""
