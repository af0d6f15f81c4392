"""Benchmarks that compare coord with etcd and with other locks. See docs/performance.md."""
