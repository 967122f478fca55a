"""What one message costs in instructions, cache lines, allocations, clock reads, task polls and system calls."""
