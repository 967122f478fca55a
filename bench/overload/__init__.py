"""A node under connects, publishers and slow readers beyond its capacity."""
