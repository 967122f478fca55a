"""A million persistent sessions and a million retained messages, on one node and on three."""
