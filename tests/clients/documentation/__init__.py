"""The manual and the examples, run as they are written."""
