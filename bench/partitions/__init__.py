"""What the number of partitions costs the production fleet."""
