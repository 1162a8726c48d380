"""The tool that finds shared state in a Celery project: see docs/how-to/finding-shared-state.md.

Users start it through ``pytest_plugin``, ``django_tests`` or ``celery_worker``. Nothing else imports it.
"""
