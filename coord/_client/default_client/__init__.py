"""The default client, which the functions of `coord` and `coord.aio` use."""
