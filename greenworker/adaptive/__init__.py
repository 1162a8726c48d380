"""The rules that decide how many tasks run at once. Nothing here reads a clock, does I/O or touches the pool."""
