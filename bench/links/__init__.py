"""The benchmarks of links."""
