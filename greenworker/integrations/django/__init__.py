"""Shares Django's database and cache connections among tasks, and releases them after each."""
