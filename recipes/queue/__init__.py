"""A job queue with acknowledgements."""
