"""Fuzzing of the code that parses untrusted input. See targets.py."""
