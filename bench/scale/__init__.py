"""The benchmark of a cluster with many partitions."""
