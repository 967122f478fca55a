"""Several nodes: replication, elections, drains, fail-over and chaos."""
