"""The Celery app with the imports of a large project, which its beat then has too."""

from benchmarks.apps.shop import bulk  # noqa: F401
from benchmarks.apps.shop.celery import app

__all__ = ["app"]
