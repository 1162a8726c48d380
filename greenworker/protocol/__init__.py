"""Celery's wire formats: bytes and dicts in, dataclasses out, and back. No I/O, no clock."""

from __future__ import annotations
