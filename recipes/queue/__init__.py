"""A job queue with acknowledgements, redelivery, priorities and delays."""
