"""Gives each green run its own task attributes, output streams and log handlers, as a process would have."""
