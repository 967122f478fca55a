"""`make bench CASE=footprint`: start time, idle memory, latency across protocols, and the size of the binary."""
