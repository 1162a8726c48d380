"""The pools that run tasks: their interface, implementations and size."""
