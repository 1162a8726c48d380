"""Runs the tasks of an unmodified Celery project.

This is the only package that imports Celery, and it is only imported when ``-A`` names a ``celery.Celery``.

Messages take the same path as those of a native App, with two differences: Celery's tracer runs the tasks and stores
their results (``execution``), and the project's settings apply wherever greenworker's are not set (``config``).
"""
