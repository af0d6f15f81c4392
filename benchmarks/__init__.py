"""Benchmarks. Results are ratios within one run; nothing asserts on timings."""
