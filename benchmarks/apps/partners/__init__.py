"""A Celery project with default settings. benchmarks/deploys.py runs a copy of it, which it edits between starts."""
