"""The etcd v3 protocol: messages, method paths, conversions and error translation."""
