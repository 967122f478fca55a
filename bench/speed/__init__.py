"""`make bench`: the table of docs/benchmarks.md. See bench/README.md."""
