"""Loads CA certificates on demand, so that a TLS context costs 0.5 ms of CPU time and not 15 to 50."""
