"""What a node writes to the disk of an edge box."""
