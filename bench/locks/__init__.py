"""The locks that a node takes for each message."""
