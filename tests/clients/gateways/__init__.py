"""Gateway nodes."""
