"""Detection of a blocked or hung event loop, and interruption of the code that blocks it."""
