"""What the commands that read many records cost, and what a retained publish costs."""
