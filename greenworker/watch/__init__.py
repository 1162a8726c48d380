"""Watches a Celery project for shared state outside greenworker's worker: see docs/how-to/finding-shared-state.md."""
