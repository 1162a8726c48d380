"""Decides whether a task name runs in child processes or in green threads."""
