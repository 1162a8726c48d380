"""The pools that tasks run in: their interface, their implementations and their size."""
