"""A million connected devices on one node, over in-memory connections."""
