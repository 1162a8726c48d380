"""Helpers for the tests of the tool that finds shared state."""
