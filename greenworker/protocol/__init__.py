"""Encoders and decoders for Celery's wire formats. This package does no I/O."""

from __future__ import annotations
